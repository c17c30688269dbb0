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

    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    /// An index for a list whose length is known only at run time. It is taken modulo that length.
    pub fn index(&mut self) -> usize {
        self.below(60)
    }

    /// The swarm of a case: each choice is kept with its chance in percent, and at least `minimum` are.
    pub fn subset<T: Copy + PartialEq>(&mut self, choices: &[(T, usize)], minimum: usize) -> Vec<T> {
        loop {
            let kept = choices.iter().filter(|(_, chance)| self.percent(*chance));
            let kept: Vec<T> = kept.map(|(choice, _)| *choice).collect();
            if kept.len() >= minimum {
                return kept;
            }
        }
    }
}
