//! Pure. Compiles a filter to a classic BPF program (seccomp(2), `struct sock_filter`).
//!
//! The calls of each ABI are sorted by number and found by binary search, so a call costs about ten instructions with
//! any profile. The program is built backwards because jumps only go forward, so their targets are already known.

use std::collections::{BTreeMap, HashMap};

use super::profile::{Action, Comparison, Condition, Filter};
use super::table::{self, Abi};

/// The kernel's instruction limit (`BPF_MAXINSNS`).
const MAX_INSTRUCTIONS: usize = 4096;

/// Offsets in `struct seccomp_data`.
const NUMBER: u32 = 0;
const ARCHITECTURE: u32 = 4;
const ARGUMENTS: u32 = 16;

/// One instruction (`struct sock_filter`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Instruction {
    code: u16,
    when_true: u8,
    when_false: u8,
    value: u32,
}

/// The rules for one system call number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Decision {
    /// The first case whose conditions all hold wins.
    cases: Vec<(Vec<Test>, Action)>,
    /// The action if no case matches. `None`: the filter's default.
    otherwise: Option<Action>,
}

/// A condition on an argument. The kernel may only use the argument's lower half.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Test {
    condition: Condition,
    is_whole: bool,
}

/// A program under construction, in reverse order.
#[derive(Default)]
struct Program {
    reversed: Vec<Instruction>,
    /// The return instruction already emitted for each action.
    ends: HashMap<Action, Position>,
}

/// An instruction's distance from the end of the program, counting itself.
type Position = usize;

impl Program {
    fn put(&mut self, code: u32, value: u32) -> Position {
        #[allow(clippy::cast_possible_truncation, reason = "codes have 16 bits")]
        self.reversed.push(Instruction { code: code as u16, when_true: 0, when_false: 0, value });
        self.reversed.len()
    }

    /// The number of instructions to skip when jumping from the next emitted instruction to `to`.
    fn distance(&self, to: Position) -> usize {
        self.reversed.len() - to
    }

    /// Returns a target for `to` within range of an 8-bit jump, with room for two more instructions. Emits a long jump
    /// if needed.
    fn near(&mut self, to: Position) -> Position {
        let distance = self.distance(to);
        if distance < usize::from(u8::MAX) - 2 {
            return to;
        }
        // Programs over 4,096 instructions are rejected at the end anyway.
        self.put(libc::BPF_JMP | libc::BPF_JA, u32::try_from(distance).unwrap_or(u32::MAX))
    }

    /// Emits a conditional jump on the accumulator.
    fn branch(&mut self, comparison: u32, value: u32, when_true: Position, when_false: Position) -> Position {
        let when_true = self.near(when_true);
        let when_false = self.near(when_false);
        let hop = |place| u8::try_from(self.distance(place)).unwrap_or(u8::MAX);
        let (when_true, when_false) = (hop(when_true), hop(when_false));
        #[allow(clippy::cast_possible_truncation, reason = "codes have 16 bits")]
        let code = (libc::BPF_JMP | comparison | libc::BPF_K) as u16;
        self.reversed.push(Instruction { code, when_true, when_false, value });
        self.reversed.len()
    }

    fn load(&mut self, offset: u32) -> Position {
        self.put(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset)
    }

    /// Makes the next emitted instruction fall through to `place`.
    fn enter(&mut self, place: Position) {
        if let distance @ 1.. = self.distance(place) {
            self.put(libc::BPF_JMP | libc::BPF_JA, u32::try_from(distance).unwrap_or(u32::MAX));
        }
    }

    /// Emits or reuses a return instruction for the action.
    fn end(&mut self, action: Action) -> Position {
        if let Some(place) = self.ends.get(&action)
            && self.distance(*place) < usize::from(u8::MAX) / 2
        {
            return *place;
        }
        let place = self.put(libc::BPF_RET | libc::BPF_K, verdict(action));
        self.ends.insert(action, place);
        place
    }

    /// Emits a masked comparison of one half of an argument.
    fn half(&mut self, offset: u32, mask: u32, comparison: u32, value: u32, yes: Position, no: Position) -> Position {
        self.branch(comparison, value & mask, yes, no);
        if mask != u32::MAX {
            self.put(libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, mask);
        }
        self.load(offset)
    }

    fn test(&mut self, test: Test, yes: Position, no: Position) -> Position {
        let Test { condition: Condition { argument, comparison, value }, is_whole } = test;
        let (jump, mask, yes, no) = match comparison {
            Comparison::Equal => (libc::BPF_JEQ, u64::MAX, yes, no),
            Comparison::Masked(mask) => (libc::BPF_JEQ, mask, yes, no),
            Comparison::Greater => (libc::BPF_JGT, u64::MAX, yes, no),
            Comparison::GreaterOrEqual => (libc::BPF_JGE, u64::MAX, yes, no),
            Comparison::NotEqual => (libc::BPF_JEQ, u64::MAX, no, yes),
            Comparison::Less => (libc::BPF_JGE, u64::MAX, no, yes),
            Comparison::LessOrEqual => (libc::BPF_JGT, u64::MAX, no, yes),
        };
        let halves = |number: u64| {
            #[allow(clippy::cast_possible_truncation, reason = "the value is split into halves")]
            (number as u32, (number >> 32) as u32)
        };
        let ((low, high), (low_mask, high_mask)) = (halves(value), halves(mask));
        // Both architectures are little-endian.
        let offset = ARGUMENTS + argument * 8;
        let lower = self.half(offset, low_mask, jump, low, yes, no);
        if !is_whole || high_mask == 0 {
            return lower;
        }
        if jump == libc::BPF_JEQ {
            return self.half(offset + 4, high_mask, jump, high, lower, no);
        }
        // The lower halves only matter if the upper halves are equal.
        let alike = self.branch(libc::BPF_JEQ, high, lower, no);
        self.branch(libc::BPF_JGT, high, yes, alike);
        self.load(offset + 4)
    }

    fn decision(&mut self, decision: &Decision, default: Action) -> Position {
        let mut otherwise = self.end(decision.otherwise.unwrap_or(default));
        for (tests, action) in decision.cases.iter().rev() {
            let mut next = self.end(*action);
            for test in tests.iter().rev() {
                next = self.test(*test, next, otherwise);
            }
            otherwise = next;
        }
        otherwise
    }

    /// Emits a binary search on the loaded call number. Each entry of `ranges` starts with the first call number of its
    /// range.
    fn search(&mut self, ranges: &[(u32, &Decision)], default: Action) -> Position {
        match ranges {
            [] => self.end(default),
            [(_, only)] => self.decision(only, default),
            _ => {
                let (lower, upper) = ranges.split_at(ranges.len() / 2);
                let above = self.search(upper, default);
                let below = self.search(lower, default);
                self.branch(libc::BPF_JGE, upper[0].0, above, below)
            }
        }
    }
}

/// The SECCOMP_RET_* value of an action.
fn verdict(action: Action) -> u32 {
    match action {
        Action::Allow => libc::SECCOMP_RET_ALLOW,
        Action::Errno(number) => libc::SECCOMP_RET_ERRNO | (number.unsigned_abs() & libc::SECCOMP_RET_DATA),
        Action::Log => libc::SECCOMP_RET_LOG,
        Action::Trace(number) => libc::SECCOMP_RET_TRACE | u32::from(number),
        Action::Trap => libc::SECCOMP_RET_TRAP,
        Action::KillProcess => libc::SECCOMP_RET_KILL_PROCESS,
        Action::KillThread => libc::SECCOMP_RET_KILL_THREAD,
    }
}

/// The decision for each system call of an ABI that has a rule.
fn decisions(filter: &Filter, interface: &Abi) -> BTreeMap<u32, Decision> {
    let mut decided = BTreeMap::<u32, Decision>::new();
    let mut add = |number: u32, tests: Vec<Test>, action: Action| {
        let decision = decided.entry(number).or_default();
        // An unconditional rule makes further rules for the call redundant.
        if decision.otherwise.is_some() {
            return;
        }
        if tests.is_empty() {
            decision.otherwise = Some(action);
            decision.cases.retain(|(_, other)| *other != action);
        } else {
            decision.cases.push((tests, action));
        }
    };
    let (certain, conditional): (Vec<_>, Vec<_>) = filter.rules.iter().partition(|rule| rule.conditions.is_empty());
    // As in other engines, rules with the default action are ignored.
    for rule in certain.into_iter().chain(conditional).filter(|rule| rule.action != filter.default) {
        // Unknown calls get the default action, which is safe in an allow-list.
        for name in &rule.names {
            let is_whole = interface.is_wide && !table::takes_short_arguments(name);
            for number in (interface.numbers)(name) {
                let tests = rule.conditions.iter().map(|condition| Test { condition: *condition, is_whole });
                add(number, tests.collect(), rule.action);
            }
            // A multiplexed call's arguments are behind a pointer, so only unconditional rules apply.
            if let Some(multiplexer) = (interface.multiplexer)(name).filter(|_| rule.conditions.is_empty()) {
                let condition = Condition {
                    argument: 0,
                    comparison: Comparison::Masked(multiplexer.mask),
                    value: multiplexer.which,
                };
                add(multiplexer.number, vec![Test { condition, is_whole: false }], rule.action);
            }
        }
    }
    decided
}

/// Merges the decisions into ranges, each with its first call number.
fn ranges<'a>(
    decided: &'a BTreeMap<u32, Decision>,
    default: &'a Decision,
    unknown: &'a Decision,
    interface: &Abi,
) -> Vec<(u32, &'a Decision)> {
    let mut starts = BTreeMap::from([(0, default)]);
    for (first, last) in interface.rows {
        starts.insert(*first, default);
        for (number, decision) in decided.range(*first..=*last) {
            starts.insert(*number, decision);
            starts.insert(*number + 1, default);
        }
        if let Some((newest, _)) = decided.range(*first..=*last).next_back() {
            starts.insert(*newest + 1, unknown);
        }
    }
    let mut ranges: Vec<(u32, &Decision)> = starts.into_iter().collect();
    ranges.dedup_by(|later, earlier| later.1 == earlier.1);
    ranges
}

/// Compiles the filter for an architecture. `None` if it has no table or the program would be too long.
#[must_use]
pub fn compile(filter: &Filter, processor: &str) -> Option<Vec<Instruction>> {
    let interfaces = table::interfaces(processor)?;
    // Calls newer than the profile fail with ENOSYS, so that programs fall back as on an older kernel.
    let default = Decision::default();
    let missing = matches!(filter.default, Action::Errno(_)).then_some(Action::Errno(libc::ENOSYS));
    let unknown = Decision { cases: Vec::new(), otherwise: missing };
    let mut program = Program::default();
    // Any other ABI would bypass the filter.
    let mut next = program.end(Action::KillThread);
    for interface in interfaces.iter().rev() {
        let decided = decisions(filter, interface);
        let search = program.search(&ranges(&decided, &default, &unknown, interface), filter.default);
        program.enter(search);
        let own = program.load(NUMBER);
        next = program.branch(libc::BPF_JEQ, interface.architecture, own, next);
    }
    program.load(ARCHITECTURE);
    (program.reversed.len() <= MAX_INSTRUCTIONS).then(|| program.reversed.into_iter().rev().collect())
}

/// Serializes a program for the kernel.
#[must_use]
pub fn bytes(program: &[Instruction]) -> Vec<u8> {
    program
        .iter()
        .flat_map(|instruction| {
            let [a, b] = instruction.code.to_ne_bytes();
            let [c, d, e, f] = instruction.value.to_ne_bytes();
            [a, b, instruction.when_true, instruction.when_false, c, d, e, f]
        })
        .collect()
}
