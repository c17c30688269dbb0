use proptest::prelude::*;

use super::*;

const VARIABLES: &[(&str, &str)] = &[
    ("foo", "bar"),
    ("empty", ""),
    ("str", "foobarbaz"),
    ("path", "/usr/local/lib"),
    ("stars", "a*b*c"),
    ("list", "a b  c"),
    ("star", "\\*"),
    ("signs", "()[]{}^$.*?|\\x"),
    ("é", "accent"),
];

fn lookup<'a>(name: &str) -> Option<&'a str> {
    VARIABLES.iter().find(|(known, _)| *known == name).map(|(_, value)| *value)
}

fn expanded(text: &str) -> Result<String, ExpandError> {
    expand(text, Rules::arguments('\\'), &lookup).map(|found| found.text)
}

#[test]
fn expansion_matches_docker() {
    for (text, expected) in [
        ("plain", "plain"),
        ("$foo", "bar"),
        ("${foo}", "bar"),
        ("${foo}_x", "bar_x"),
        ("$foo_x", ""),
        ("\\$foo", "$foo"),
        ("\\${foo}", "${foo}"),
        ("'$foo'", "$foo"),
        ("\"$foo\"", "bar"),
        ("\"\\$foo\"", "$foo"),
        ("\"a\\b\"", "a\\b"),
        ("a\\ b", "a b"),
        ("'a b'\"c d\"", "a bc d"),
        ("a\\", "a"),
        ("$", "$"),
        ("$ x", "$ x"),
        ("a$", "a$"),
        ("$é", "accent"),
        ("$1x", "x"),
        ("$@x", "x"),
        // Examples from the Dockerfile reference.
        ("${variable:-word}", "word"),
        ("${foo:-word}", "bar"),
        ("${variable:+word}", ""),
        ("${foo:+word}", "word"),
        ("${str#f*b}", "arbaz"),
        ("${str##f*b}", "az"),
        ("${str%b*}", "foobar"),
        ("${str%%b*}", "foo"),
        ("${str/ba/fo}", "fooforbaz"),
        ("${str//ba/fo}", "fooforfoz"),
        // With and without a colon.
        ("${empty:-word}", "word"),
        ("${empty-word}", ""),
        ("${unset-word}", "word"),
        ("${empty:+word}", ""),
        ("${empty+word}", "word"),
        ("${unset+word}", ""),
        ("${foo:?no}", "bar"),
        ("${empty?no}", ""),
        // Nested.
        ("${unset:-${foo}}", "bar"),
        ("${unset:-${empty:-${foo}x}}", "barx"),
        ("${unset:-'a}b'}", "a}b"),
        ("${unset:-a\\}b}", "a}b"),
        ("${unset:-}", ""),
        // Patterns.
        ("${path##*/}", "lib"),
        ("${path#*/}", "usr/local/lib"),
        ("${path%/*}", "/usr/local"),
        ("${path%%/*}", ""),
        ("${path%x}", "/usr/local/lib"),
        ("${path//\\//-}", "-usr-local-lib"),
        ("${path/local}", "?"),
        ("${stars#a\\*}", "b*c"),
        ("${stars%\\*?}", "a*b"),
        ("${str/o?/_}", "f_barbaz"),
        ("${str//[a]/x}", "foobarbaz"),
        ("${unset#x}", ""),
        ("${str//a/}", "foobrbz"),
        ("${path//\\//\\/}", "\\/usr\\/local\\/lib"),
        ("${str#}", "foobarbaz"),
        ("${str//}", "?"),
        ("${str///}", "foobarbaz"),
        ("${str/$empty/x}", "xfoobarbaz"),
        ("${stars/$star/x}", "axb*c"),
        ("${signs#()[]{\\}^$.\\*\\?|\\\\}", "x"),
        ("${unset:+-${unset}}.tar${foo:+-${foo}}", ".tar-bar"),
    ] {
        match expected {
            "?" => assert_eq!(expanded(text), Err(ExpandError::MissingSlash), "{text}"),
            _ => assert_eq!(expanded(text).as_deref(), Ok(expected), "{text}"),
        }
    }
}

#[test]
fn invalid_input_reports_a_reason() {
    for (text, expected) in [
        ("'a", "unterminated quote '"),
        ("\"a", "unterminated quote \""),
        ("${foo", "`${` has no closing `}`"),
        ("${", "`${` has no closing `}`"),
        ("${foo:", "`${` has no closing `}`"),
        ("${foo:-a", "`${` has no closing `}`"),
        ("${}", "`${` must be followed by a variable name"),
        ("${:-a}", "`${` must be followed by a variable name"),
        ("${unset:?set it}", "unset: set it"),
        ("${empty:?}", "empty: it is empty"),
        ("${unset?}", "unset: it is not set"),
    ] {
        assert_eq!(expanded(text).unwrap_err().to_string(), expected, "{text}");
    }
    assert!(matches!(expanded("${foo^^}"), Err(ExpandError::Modifier { .. })));
    assert!(matches!(expanded("${foo:x}"), Err(ExpandError::Modifier { .. })));
    assert_eq!(expanded(&"${a:-".repeat(5000)), Err(ExpandError::TooDeep));
    assert_eq!(expanded(&"$path".repeat(100_000)), Err(ExpandError::TooLong));
}

#[test]
fn words_end_at_unquoted_spaces() {
    let words = |text| expand(text, Rules::arguments('\\'), &lookup).unwrap().words;
    assert_eq!(words("x $list 'a b' c\\ d"), ["x", "a", "b", "c", "a b", "c d"]);
    assert_eq!(words("\"$list\" ''"), ["a b  c", ""]);
    assert_eq!(words("  "), [""; 0]);
}

#[test]
fn descriptions_keep_unset_variables() {
    let text = |text| expand(text, Rules::description('\\'), &lookup).unwrap().text;
    assert_eq!(
        text("echo \"$foo\" '$foo' $unset ${unset} ${unset:-x} $?"),
        "echo \"bar\" '$foo' $unset ${unset} ${unset:-x} $?"
    );
    assert_eq!(text("${unset##a} ${unset//a/b}"), "${unset##a} ${unset//a/b}");
}

#[test]
fn the_escape_character_can_be_a_backquote() {
    let text = |text| expand(text, Rules::arguments('`'), &lookup).unwrap().text;
    assert_eq!(text("c:\\dir\\$foo`$foo"), "c:\\dir\\bar$foo");
}

#[test]
fn only_unhandled_unset_variables_are_undefined() {
    let found = expand("$a ${b} ${c:-x} ${d+x} $foo ${e%x}", Rules::arguments('\\'), &lookup).unwrap();
    assert_eq!(found.undefined.into_iter().collect::<Vec<_>>(), ["a", "b", "e"]);
    assert_eq!(found.used.into_iter().collect::<Vec<_>>(), ["foo"]);
}

proptest! {
    #[test]
    fn no_input_panics(text in "[a${}:\\-+?#%/*'\"\\\\ foo]{0,40}") {
        for rules in [Rules::arguments('\\'), Rules::description('`'), Rules::heredoc()] {
            let _ = expand(&text, rules, &lookup);
        }
    }

    #[test]
    fn plain_text_is_unchanged(text in "[a-z0-9 /.,:=-]{0,40}") {
        prop_assert_eq!(expanded(&text), Ok(text));
    }

    #[test]
    fn quotes_prevent_expansion(text in "[^']{0,40}") {
        prop_assert_eq!(expanded(&format!("'{text}'")), Ok(text));
    }
}
