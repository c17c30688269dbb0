//! Divides the tests among several machines.

use std::str::FromStr;

#[derive(Debug, Clone, Copy)]
pub struct Shard {
    /// From 1 to `count`.
    number: usize,
    count: usize,
}

impl Shard {
    /// Neighbours take similar times, so the shards get them in turn.
    pub fn select<T>(self, tests: Vec<T>) -> Vec<T> {
        tests.into_iter().skip(self.number - 1).step_by(self.count).collect()
    }
}

impl FromStr for Shard {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse =
            |(number, count): (&str, &str)| Some(Self { number: number.parse().ok()?, count: count.parse().ok()? });
        let shard = text.split_once('/').and_then(parse).filter(|shard| (1..=shard.count).contains(&shard.number));
        shard.ok_or("expected NUMBER/COUNT, with a number from 1 to the count")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_test_is_in_one_shard() {
        let select = |text: &str| text.parse::<Shard>().ok().map(|shard| shard.select(vec![1, 2, 3]));
        assert_eq!(["1/2", "2/2"].map(select), [Some(vec![1, 3]), Some(vec![2])]);
        assert_eq!(["0/2", "3/2", "1/0", "1"].map(select), [None, None, None, None]);
    }
}
