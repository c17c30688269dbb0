//! Pure. The tier, CPU demand and timeout of each test, from `tests/tiers.toml`.

use serde::Deserialize;

/// Each tier includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Tier {
    /// No root, no network.
    Check,
    /// Needs root and the tools from the test setup.
    Test,
    /// Virtual machines, real images, released commits.
    Full,
}

/// How a test is run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rule {
    pub tier: Tier,
    /// The test's average CPU usage, in percent of one core.
    pub cpu: usize,
    pub timeout_seconds: u32,
    /// Whether the test stays in the machine's network namespace.
    pub network: bool,
    /// Whether the test gets only the CPU time that the others leave.
    pub background: bool,
    /// Tests with a lower number start first.
    pub order: usize,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Group {
    /// Prefixes of test ids.
    tests: Vec<String>,
    tier: Tier,
    cpu: Option<usize>,
    timeout_seconds: Option<u32>,
    #[serde(default)]
    network: bool,
    #[serde(default)]
    background: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rules {
    #[serde(rename = "group")]
    groups: Vec<Group>,
}

const DEFAULT: Rule =
    Rule { tier: Tier::Check, cpu: 100, timeout_seconds: 600, network: false, background: false, order: usize::MAX };

impl Rules {
    /// Rejects a prefix that matches none of `ids`: after a rename, its tests would silently move to another tier.
    pub fn parse<'a>(text: &str, ids: impl Iterator<Item = &'a str> + Clone) -> Result<Self, String> {
        let rules: Self = toml::from_str(text).map_err(|error| error.to_string())?;
        let prefixes = rules.groups.iter().flat_map(|group| &group.tests);
        let unused: Vec<_> = prefixes.filter(|prefix| !ids.clone().any(|id| id.starts_with(*prefix))).collect();
        if unused.is_empty() { Ok(rules) } else { Err(format!("no test starts with {unused:?}: rename or remove it")) }
    }

    /// The longest matching prefix wins.
    pub fn of(&self, id: &str) -> Rule {
        let longest =
            |group: &Group| group.tests.iter().filter(|prefix| id.starts_with(*prefix)).map(String::len).max();
        let matches = self.groups.iter().enumerate().filter_map(|(order, group)| Some((longest(group)?, order, group)));
        matches.max_by_key(|(length, ..)| *length).map_or(DEFAULT, |(_, order, group)| Rule {
            tier: group.tier,
            cpu: group.cpu.unwrap_or(DEFAULT.cpu),
            timeout_seconds: group.timeout_seconds.unwrap_or(DEFAULT.timeout_seconds),
            network: group.network,
            background: group.background,
            order,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"
        [[group]]
        tests = ["tests/e2e"]
        tier = "test"
        cpu = 30
        [[group]]
        tests = ["tests/e2e::databases"]
        tier = "full"
    "#;

    #[test]
    fn the_longest_prefix_decides() {
        let rules = Rules::parse(TEXT, ["tests/e2e::databases::rows"].into_iter()).unwrap();
        assert_eq!(rules.of("tests/e2e::databases::rows"), Rule { tier: Tier::Full, order: 1, ..DEFAULT });
        assert_eq!(rules.of("tests/e2e::logs"), Rule { tier: Tier::Test, cpu: 30, order: 0, ..DEFAULT });
        assert_eq!(rules.of("model::ids"), DEFAULT);
    }

    #[test]
    fn a_prefix_without_tests_is_an_error() {
        let error = Rules::parse(TEXT, ["tests/e2e::logs"].into_iter()).unwrap_err();
        assert!(error.contains("tests/e2e::databases"), "{error}");
    }
}
