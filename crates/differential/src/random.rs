//! Pure. SplitMix64. A seed must produce the same case after a dependency update, which `rand` does not guarantee.

pub struct Random(pub u64);

impl Random {
    /// A number in `0..limit`.
    pub fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % limit as u64) as usize
    }

    pub fn percent(&mut self, chance: usize) -> bool {
        self.below(100) < chance
    }

    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Picks a template and replaces each `«a¦b»` in it with one of its alternatives, which may be nested. The
    /// delimiters are non-ASCII because shell scripts and JSON use all the ASCII ones.
    pub fn text(&mut self, templates: &[&str]) -> String {
        let mut text = self.pick(templates).to_owned();
        while let Some((before, rest)) = text.rsplit_once('«')
            && let Some((choices, after)) = rest.split_once('»')
        {
            text = format!("{before}{}{after}", self.pick(&choices.split('¦').collect::<Vec<_>>()));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn templates_give_all_their_alternatives() {
        let texts: BTreeSet<String> = (0..100).map(|seed| Random(seed).text(&["a«¦b«1¦2»»c", "d"])).collect();
        assert_eq!(Vec::from_iter(texts), ["ab1c", "ab2c", "ac", "d"]);
    }
}
