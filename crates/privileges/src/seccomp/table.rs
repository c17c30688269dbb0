//! Pure. System call numbers for each architecture.

use std::str::FromStr;

use syscalls::{aarch64, arm, x86, x86_64};

/// Set in the call numbers of x32, the 64-bit ABI with 32-bit pointers.
const X32: u32 = 0x4000_0000;
/// The first of the consecutive x32-specific call numbers.
const FIRST_OF_X32: u32 = 512;
const OWN_OF_X32: &str = "rt_sigaction rt_sigreturn ioctl readv writev recvfrom sendmsg recvmsg execve ptrace rt_sigpending \
rt_sigtimedwait rt_sigqueueinfo sigaltstack timer_create mq_notify kexec_load waitid set_robust_list get_robust_list vmsplice \
move_pages preadv pwritev rt_tgsigqueueinfo recvmmsg sendmmsg process_vm_readv process_vm_writev setsockopt getsockopt \
io_setup io_submit execveat preadv2 pwritev2";

/// The base number of the private 32-bit ARM calls.
const PRIVATE_OF_ARM: u32 = 0x000f_0000;

/// A system call ABI.
pub struct Abi {
    /// The AUDIT_ARCH_* value.
    pub architecture: u32,
    /// Whether arguments have 64 bits.
    pub is_wide: bool,
    /// The first and last number of each block of calls. New calls are appended to a block.
    pub rows: &'static [(u32, u32)],
    /// Looks up a call's numbers by name.
    pub numbers: fn(&str) -> Vec<u32>,
    /// Looks up the multiplexer that older programs use for a call.
    pub multiplexer: fn(&str) -> Option<Multiplexed>,
}

/// A call through a multiplexer system call.
pub struct Multiplexed {
    /// The multiplexer's number.
    pub number: u32,
    /// The bits of the first argument that select the call.
    pub mask: u64,
    /// The value of those bits.
    pub which: u64,
}

static X86_64: [Abi; 2] = [
    Abi {
        architecture: 0xc000_003e,
        is_wide: true,
        rows: &[(0, X32 - 1), (X32, u32::MAX - 1)],
        numbers: numbers_of_x86_64,
        multiplexer: |_| None,
    },
    Abi {
        architecture: 0x4000_0003,
        is_wide: false,
        rows: &[(0, u32::MAX - 1)],
        numbers: |name| x86::Sysno::from_str(name).into_iter().map(|call| call.id().unsigned_abs()).collect(),
        multiplexer: multiplexer_on_x86,
    },
];

static AARCH64: [Abi; 2] = [
    Abi {
        architecture: 0xc000_00b7,
        is_wide: true,
        rows: &[(0, u32::MAX - 1)],
        numbers: |name| aarch64::Sysno::from_str(name).into_iter().map(|call| call.id().unsigned_abs()).collect(),
        multiplexer: |_| None,
    },
    Abi {
        architecture: 0x4000_0028,
        is_wide: false,
        rows: &[(0, PRIVATE_OF_ARM - 1), (PRIVATE_OF_ARM, u32::MAX - 1)],
        numbers: numbers_of_arm,
        multiplexer: |_| None,
    },
];

/// The ABIs of a kernel for this architecture, the native one first. `None` if there is no table.
#[must_use]
pub fn interfaces(processor: &str) -> Option<&'static [Abi]> {
    match processor {
        "x86_64" => Some(&X86_64),
        "aarch64" => Some(&AARCH64),
        _ => None,
    }
}

/// Whether the kernel only uses the lower 32 bits of the call's arguments.
#[must_use]
pub fn takes_short_arguments(name: &str) -> bool {
    matches!(name, "socket" | "socketpair" | "personality")
}

fn numbers_of_x86_64(name: &str) -> Vec<u32> {
    let Ok(call) = x86_64::Sysno::from_str(name) else { return Vec::new() };
    let number = call.id().unsigned_abs();
    let own = OWN_OF_X32.split_whitespace().zip(FIRST_OF_X32..).find(|(other, _)| *other == name);
    vec![number, X32 | own.map_or(number, |(_, own)| own)]
}

fn numbers_of_arm(name: &str) -> Vec<u32> {
    let private = match name {
        "breakpoint" => Some(1),
        "cacheflush" => Some(2),
        "set_tls" => Some(5),
        _ => None,
    };
    match private {
        Some(number) => vec![PRIVATE_OF_ARM + number],
        None => arm::Sysno::from_str(name).into_iter().map(|call| call.id().unsigned_abs()).collect(),
    }
}

/// `socketcall` and `ipc` select the operation by their first argument.
fn multiplexer_on_x86(name: &str) -> Option<Multiplexed> {
    const SOCKETS: &str = "socket bind connect listen accept getsockname getpeername socketpair send recv sendto recvfrom \
shutdown setsockopt getsockopt sendmsg recvmsg accept4 recvmmsg sendmmsg";
    const COMMUNICATION: [(&str, u64); 12] = [
        ("semop", 1),
        ("semget", 2),
        ("semctl", 3),
        ("semtimedop", 4),
        ("msgsnd", 11),
        ("msgrcv", 12),
        ("msgget", 13),
        ("msgctl", 14),
        ("shmat", 21),
        ("shmdt", 22),
        ("shmget", 23),
        ("shmctl", 24),
    ];
    if let Some((_, which)) = SOCKETS.split_whitespace().zip(1..).find(|(other, _)| *other == name) {
        return Some(Multiplexed { number: x86::Sysno::socketcall.id().unsigned_abs(), mask: u64::MAX, which });
    }
    // The upper bits hold a version.
    let (_, which) = COMMUNICATION.into_iter().find(|(other, _)| *other == name)?;
    Some(Multiplexed { number: x86::Sysno::ipc.id().unsigned_abs(), mask: 0xffff, which })
}
