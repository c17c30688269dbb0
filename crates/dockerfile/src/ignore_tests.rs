use proptest::prelude::*;

use super::*;

fn excludes(patterns: &str, path: &str) -> bool {
    Ignore::parse(patterns.as_bytes()).unwrap().excludes(path)
}

#[test]
fn patterns_match_as_in_docker() {
    for (patterns, path, expected) in [
        // Examples from the Dockerfile reference.
        ("*/temp*", "somedir/temporary.txt", true),
        ("*/temp*", "somedir/temp", true),
        ("*/temp*", "temp", false),
        ("*/*/temp*", "somedir/subdir/temporary.txt", true),
        ("temp?", "tempa", true),
        ("temp?", "temp", false),
        ("temp?", "temp/a", false),
        ("**/*.go", "a.go", true),
        ("**/*.go", "a/b/c.go", true),
        ("*.md\n!README.md", "README.md", false),
        ("*.md\n!README.md", "OTHER.md", true),
        ("*.md\n!README*.md\nREADME-secret.md", "README-secret.md", true),
        ("*.md\nREADME-secret.md\n!README*.md", "README-secret.md", false),
        ("# comment\n\n  a  ", "a", true),
        // Cases from moby/patternmatcher.
        ("**", "file", true),
        ("**", "dir/file", true),
        ("**/", "file", true),
        ("**/**", "dir/file", true),
        ("dir/**", "dir/file", true),
        ("dir/**", "dir/dir2/file", true),
        ("**/dir", "dir", true),
        ("**/dir2/*", "dir/dir2/file", true),
        ("**/dir2/**", "dir/dir2/dir2/file", true),
        ("**file", "file", true),
        ("**file", "dir/file", true),
        ("**/file", "dir/file", true),
        ("**file", "dir/dir/file", true),
        ("**/file*", "dir/dir/file.txt", true),
        ("**/file*txt", "dir/dir/file.txt", true),
        ("**/file*.txt*", "dir/dir/file.txt", true),
        ("**/**/*.txt", "dir/dir/file.txt", true),
        ("**/**/*.txt2", "dir/dir/file.txt", false),
        ("**/*.txt", "file.txt", true),
        ("a**/*.txt", "a/file.txt", true),
        ("a**/*.txt", "a/dir/file.txt", true),
        ("a/*.txt", "a/dir/file.txt", false),
        ("a/*.txt**", "a/file.txt", true),
        ("a[b-d]e", "ae", false),
        ("a[b-d]e", "ace", true),
        ("a[b-d]e", "aae", false),
        ("a[^b-d]e", "aze", true),
        (".*", ".foo", true),
        (".*", "foo", false),
        ("abc.def", "abcdef", false),
        ("abc.def", "abc.def", true),
        ("abc.def", "abcZdef", false),
        ("abc?def", "abcZdef", true),
        ("a\\*b", "a*b", true),
        ("a\\*b", "axb", false),
        ("**/foo/bar", "foo/bar", true),
        ("**/foo/bar", "dir/foo/bar", true),
        ("abc/**", "abc", false),
        ("abc/**", "abc/def/ghi", true),
        ("**/.foo", ".foo", true),
        ("**/.foo", "bar.foo", false),
        ("a(b)c/def", "a(b)c/def", true),
        ("a.|)$(}+{bc", "a.|)$(}+{bc", true),
        (
            "dist/proxy.py-2.4.0rc3.dev36+g08acad9-py3-none-any.whl",
            "dist/proxy.py-2.4.0rc3.dev36+g08acad9-py3-none-any.whl",
            true,
        ),
        // Parent directories, slashes and ordering.
        ("docs", "docs/a/b", true),
        ("docs\n!docs/README.md", "docs/README.md", false),
        ("docs\n!docs/README.md", "docs/other", true),
        ("!docs/README.md\ndocs", "docs/README.md", true),
        ("/docs/", "docs", true),
        ("./docs", "docs", true),
        ("a/../docs", "docs", true),
        ("*\n!src/**", "src/a", false),
        ("*\n!src", "src/a/b", false),
        ("*\n! src", "src/a", false),
        ("*", ".", false),
        ("a b", "a b", true),
    ] {
        assert_eq!(excludes(patterns, path), expected, "{patterns:?} {path}");
    }
}

#[test]
fn directories_without_exceptions_can_be_skipped() {
    let decide = |patterns: &str, path: &str| Ignore::parse(patterns.as_bytes()).unwrap().decide(path);
    assert_eq!(decide("node_modules", "node_modules"), Decision::ExcludeAll);
    assert_eq!(decide("a\n!a/b/c", "a"), Decision::Exclude);
    assert_eq!(decide("a\n!a/b/c", "a/b"), Decision::Exclude);
    assert_eq!(decide("a\n!a/b/c", "a/x"), Decision::ExcludeAll);
    assert_eq!(decide("!a/b/c\na", "a"), Decision::ExcludeAll);
    assert_eq!(decide("*\n!*.md", "a"), Decision::ExcludeAll);
    assert_eq!(decide("*\n!**/*.md", "a"), Decision::Exclude);
    assert_eq!(decide("*\n!s?c/*.rs", "src"), Decision::Exclude);
    assert_eq!(decide("*\n!s?c/*.rs", "doc"), Decision::ExcludeAll);
}

#[test]
fn invalid_patterns_report_line_and_reason() {
    for (text, expected) in [
        ("a\n!", "line 2: `!` is not a valid pattern: a path must follow `!`"),
        ("a[", "line 1: `a[` is not a valid pattern: `[` has no closing `]`"),
        ("[]", "line 1: `[]` is not a valid pattern: `[]` is empty"),
        ("[z-a]", "line 1: `[z-a]` is not a valid pattern: a range in `[]` is reversed"),
        ("a\\", "line 1: `a\\` is not a valid pattern: a character must follow `\\`"),
    ] {
        assert_eq!(Ignore::parse(text.as_bytes()).unwrap_err().to_string(), expected);
    }
}

#[test]
fn matching_many_paths_is_fast() {
    let patterns = "**/node_modules\n**/*.log\ntarget\n.git\n**/.cache/**\n!docs/**/*.md\n*.tmp\n**/__pycache__\n";
    let ignore = Ignore::parse(patterns.as_bytes()).unwrap();
    let excluded = (0..100_000)
        .filter(|number| {
            ignore.excludes(&format!(
                "packages/p{}/src/module{number}/file{number}.{}",
                number % 100,
                if number % 4 == 0 { "log" } else { "js" }
            ))
        })
        .count();
    assert_eq!(excluded, 25_000);
}

proptest! {
    #[test]
    fn no_input_panics(text in "[a-c*?!/\\\\\\[\\]^. \n-]{0,30}", path in "[a-c/.]{0,12}") {
        if let Ok(ignore) = Ignore::parse(text.as_bytes()) {
            let _ = ignore.decide(&path);
        }
    }

    /// A skipped directory must not contain any included path.
    #[test]
    fn skipped_directories_have_nothing_to_keep(
        patterns in prop::collection::vec("!?[ab*]{1,2}(/[ab*]{1,2}){0,2}", 1..5),
        directory in "[ab](/[ab]){0,1}",
        rest in "[ab](/[ab]){0,2}",
    ) {
        let ignore = Ignore::from_patterns(patterns.iter().map(String::as_str)).unwrap();
        if ignore.decide(&directory) == Decision::ExcludeAll {
            let path = format!("{directory}/{rest}");
            prop_assert!(ignore.excludes(&path));
        }
    }
}
