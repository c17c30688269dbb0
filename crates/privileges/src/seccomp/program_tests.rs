//! Interprets compiled programs like the kernel, and compares the results with the rules.

use proptest::prelude::*;

use super::profile::{Action, Comparison, Condition, Filter, Rule, default_profile};
use super::program::{Instruction, bytes, compile};
use crate::capability;

const X86_64: u32 = 0xc000_003e;
const X86: u32 = 0x4000_0003;
const AARCH64: u32 = 0xc000_00b7;
const ARM: u32 = 0x4000_0028;

const ALLOWED: u32 = libc::SECCOMP_RET_ALLOW;
const DENIED: u32 = libc::SECCOMP_RET_ERRNO | libc::EPERM.unsigned_abs();
const MISSING: u32 = libc::SECCOMP_RET_ERRNO | libc::ENOSYS.unsigned_abs();

/// Returns the program's result and the number of instructions executed.
fn run(program: &[Instruction], architecture: u32, number: u32, arguments: [u64; 6]) -> (u32, usize) {
    // `struct seccomp_data`, with an instruction pointer of zero.
    let mut words = vec![number, architecture, 0, 0];
    for argument in arguments {
        words.extend([argument as u32, (argument >> 32) as u32]);
    }
    let program = bytes(program);
    let (program, _) = program.as_chunks::<8>();
    let (mut accumulator, mut next) = (0_u32, 0_usize);
    for step in 1.. {
        let instruction = program[next];
        let code = u32::from(u16::from_ne_bytes([instruction[0], instruction[1]]));
        let value = u32::from_ne_bytes([instruction[4], instruction[5], instruction[6], instruction[7]]);
        next += 1;
        let mut branch = |holds: bool| next += usize::from(if holds { instruction[2] } else { instruction[3] });
        match code {
            0x20 => accumulator = words[value as usize / 4],
            0x54 => accumulator &= value,
            0x05 => next += value as usize,
            0x15 => branch(accumulator == value),
            0x25 => branch(accumulator > value),
            0x35 => branch(accumulator >= value),
            0x06 => return (value, step),
            other => panic!("the kernel takes no {other:#x}"),
        }
    }
    unreachable!("a program has an end")
}

fn default_program(capabilities: u64, processor: &str) -> Vec<Instruction> {
    compile(&default_profile(capabilities, processor), processor).unwrap()
}

#[test]
fn rules_apply_to_every_abi() {
    let none = [0; 6];
    let plain = capability::resolve(&[], &[], false).unwrap();
    let (intel, arm) = (default_program(plain, "x86_64"), default_program(plain, "aarch64"));
    // The numbers of read and mount, from the kernel headers.
    for (program, architecture, read, mount) in [
        (&intel, X86_64, 0, 165),
        (&intel, X86_64, 0x4000_0000, 0x4000_00a5),
        (&intel, X86, 3, 21),
        (&arm, AARCH64, 63, 40),
        (&arm, ARM, 3, 21),
    ] {
        assert_eq!(run(program, architecture, read, none).0, ALLOWED, "{architecture:#x}");
        assert_eq!(run(program, architecture, mount, none).0, DENIED, "{architecture:#x}");
        assert_eq!(run(program, architecture, 2000, none).0, MISSING, "{architecture:#x}");
    }
    // ioctl has a different number on x32, and some calls exist only on 32-bit ARM.
    assert_eq!(run(&intel, X86_64, 0x4000_0000 + 514, none).0, ALLOWED);
    assert_eq!(run(&arm, ARM, 0x000f_0002, none).0, ALLOWED);
    for foreign in [AARCH64, 0] {
        assert_eq!(run(&intel, foreign, 0, none).0, libc::SECCOMP_RET_KILL_THREAD);
    }
}

#[test]
fn call_costs_about_ten_instructions() {
    let program = default_program(capability::resolve(&[], &[], false).unwrap(), "x86_64");
    let longest = (0..450).map(|number| run(&program, X86_64, number, [0; 6]).1).max().unwrap();
    assert!(longest < 20 && program.len() < 600, "{longest} of {}", program.len());
}

#[test]
fn denied_calls_are_also_denied_when_multiplexed() {
    let rule =
        |name: &str| Rule { names: vec![name.to_owned()], action: Action::Errno(libc::EPERM), conditions: vec![] };
    let filter = Filter { default: Action::Allow, rules: vec![rule("socket"), rule("shmget")] };
    let program = compile(&filter, "x86_64").unwrap();
    let asks = |number, which| run(&program, X86, number, [which, 0, 0, 0, 0, 0]).0;
    // socketcall and ipc: a socket, a connection; shared memory, also with a version above it; a semaphore.
    assert_eq!([asks(102, 1), asks(102, 3)], [DENIED, ALLOWED]);
    assert_eq!([asks(117, 23), asks(117, 0x1_0017), asks(117, 2)], [DENIED, DENIED, ALLOWED]);
}

#[test]
fn oversized_program_is_rejected() {
    let equal = |value| Condition { argument: 0, comparison: Comparison::Equal, value };
    let rule = |value| Rule { names: vec!["ioctl".into()], action: Action::Allow, conditions: vec![equal(value)] };
    let of = |count| Filter { default: Action::Errno(1), rules: (1..=count).map(rule).collect() };
    let program = compile(&of(300), "x86_64").unwrap();
    for (value, expected) in [(1, ALLOWED), (300, ALLOWED), (301, DENIED), (1 << 32 | 1, DENIED)] {
        assert_eq!(run(&program, X86_64, 16, [value, 0, 0, 0, 0, 0]).0, expected, "{value}");
    }
    assert!(compile(&of(2000), "x86_64").is_none());
}

const CALLS: [(&str, u32); 6] =
    [("read", 0), ("write", 1), ("socket", 41), ("clone", 56), ("personality", 135), ("openat2", 437)];

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        Just(Action::Allow),
        Just(Action::Errno(libc::EPERM)),
        Just(Action::Errno(7)),
        Just(Action::Log),
        Just(Action::Trap),
        Just(Action::KillProcess),
    ]
}

/// A few values around the 32-bit boundary, so that they often collide.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..4_u64, (0..3_u64).prop_map(|low| 1 << 32 | low), (0..3_u64).prop_map(|low| u64::MAX - low)]
}

fn condition() -> impl Strategy<Value = Condition> {
    let comparison = prop_oneof![
        Just(Comparison::Equal),
        Just(Comparison::NotEqual),
        Just(Comparison::Less),
        Just(Comparison::LessOrEqual),
        Just(Comparison::Greater),
        Just(Comparison::GreaterOrEqual),
        number().prop_map(Comparison::Masked),
    ];
    (0..2_u32, comparison, number()).prop_map(|(argument, comparison, value)| Condition { argument, comparison, value })
}

fn rule() -> impl Strategy<Value = Rule> {
    let names = prop::collection::vec(prop::sample::select(&CALLS[..]).prop_map(|(name, _)| name.to_owned()), 1..3);
    (names, action(), prop::collection::vec(condition(), 0..3)).prop_map(|(names, action, conditions)| Rule {
        names,
        action,
        conditions,
    })
}

fn holds(name: &str, condition: &Condition, arguments: [u64; 6]) -> bool {
    let mask = if ["socket", "personality"].contains(&name) { u64::from(u32::MAX) } else { u64::MAX };
    let (argument, value) = (arguments[condition.argument as usize] & mask, condition.value & mask);
    match condition.comparison {
        Comparison::Equal => argument == value,
        Comparison::NotEqual => argument != value,
        Comparison::Less => argument < value,
        Comparison::LessOrEqual => argument <= value,
        Comparison::Greater => argument > value,
        Comparison::GreaterOrEqual => argument >= value,
        Comparison::Masked(mask) => argument & mask == value & mask,
    }
}

proptest! {
    #[test]
    fn a_program_does_what_its_rules_say(
        default in action(),
        rules in prop::collection::vec(rule(), 0..40),
        arguments in (number(), number()),
    ) {
        let filter = Filter { default, rules };
        let program = compile(&filter, "x86_64").unwrap();
        let arguments = [arguments.0, arguments.1, 0, 0, 0, 0];
        let newest = CALLS.iter().filter(|(name, _)| {
            filter.rules.iter().any(|rule| rule.action != default && rule.names.iter().any(|other| other == name))
        }).map(|(_, number)| *number).max();
        for (name, number) in CALLS {
            let mut rules: Vec<&Rule> =
                filter.rules.iter().filter(|rule| rule.action != default && rule.names.iter().any(|other| other == name)).collect();
            // Unconditional rules take precedence.
            rules.sort_by_key(|rule| !rule.conditions.is_empty());
            let first = rules.iter().find(|rule| rule.conditions.iter().all(|condition| holds(name, condition, arguments)));
            let expected = match (first, default) {
                (Some(rule), _) => rule.action,
                (None, Action::Errno(_)) if newest.is_some_and(|newest| number > newest) => Action::Errno(libc::ENOSYS),
                (None, default) => default,
            };
            let alone = compile(&Filter { default: expected, rules: vec![] }, "x86_64").unwrap();
            let expected = run(&alone, X86_64, 0, [0; 6]).0;
            prop_assert_eq!(run(&program, X86_64, number, arguments).0, expected, "{}", name);
        }
    }
}
