//! The platforms that this host can run: its native one, compatible ones supported by its CPU, and those with an
//! emulator registered in `binfmt_misc`.

use std::fs;
use std::path::Path;

use stack_oci::Platform;

/// The directory of registered emulators.
const EMULATORS: &str = "/proc/sys/fs/binfmt_misc";
/// Position of the ELF machine field, in hex digits.
const ELF_MACHINE: std::ops::Range<usize> = 36..40;

/// Architectures by ELF machine value, in file byte order.
const ELF_MACHINES: [(&str, &str); 10] = [
    ("3e00", "amd64"),
    ("0300", "386"),
    ("b700", "arm64"),
    ("2800", "arm"),
    ("f300", "riscv64"),
    ("1500", "ppc64le"),
    ("0016", "s390x"),
    ("0201", "loong64"),
    ("0800", "mips64le"),
    ("0008", "mips64"),
];

/// The platforms that this host can run, native first.
#[must_use]
pub fn platforms(host: &Platform) -> Vec<Platform> {
    let linux = |architecture: &str| Platform {
        os: "linux".to_owned(),
        architecture: architecture.to_owned(),
        variant: (architecture == "arm").then(|| "v7".to_owned()),
    };
    let mut all = vec![Platform { variant: host.architecture_variant().map(str::to_owned), ..host.clone() }];
    let beside = ELF_MACHINES.iter().map(|(_, architecture)| linux(architecture));
    all.extend(beside.filter(|other| other.architecture != host.architecture && host.suits(other).is_some()));
    for architecture in emulated(Path::new(EMULATORS)) {
        if all.iter().all(|known| known.architecture != architecture) {
            all.push(linux(architecture));
        }
    }
    all
}

/// Whether this host can run binaries for a platform.
pub fn runs(host: &Platform, requested: &Platform) -> bool {
    requested.architecture == host.architecture
        || platforms(host).iter().any(|known| known.os == requested.os && known.architecture == requested.architecture)
}

/// The architectures of emulators that also work in containers.
fn emulated(directory: &Path) -> Vec<&'static str> {
    // A missing directory means that no emulators are registered.
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut found: Vec<&str> =
        entries.filter_map(|entry| architecture(&fs::read_to_string(entry.path()).ok()?)).collect();
    found.sort_unstable();
    found.dedup();
    found
}

/// Parses an emulator's architecture from its `binfmt_misc` entry.
fn architecture(description: &str) -> Option<&'static str> {
    let value = |name: &str| description.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    // With the `F` flag the kernel keeps the emulator open, so it does not have to exist in the container.
    if description.lines().next() != Some("enabled") || !value("flags:")?.contains('F') || value("offset")? != "0" {
        return None;
    }
    let processor = value("magic").filter(|magic| magic.starts_with("7f454c46"))?.get(ELF_MACHINE)?;
    ELF_MACHINES.iter().find(|(known, _)| *known == processor).map(|(_, architecture)| *architecture)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emulator_architecture_comes_from_the_elf_magic() {
        let arm = "enabled\ninterpreter /usr/bin/qemu-aarch64-static\nflags: OCF\noffset 0\n\
                   magic 7f454c460201010000000000000000000200b700\nmask ffffffffffffff00fffffffffffffffffeffffff\n";
        assert_eq!(architecture(arm), Some("arm64"));
        let big = arm.replace("0200b700", "00020016");
        assert_eq!(architecture(&big), Some("s390x"));
        for other in [
            arm.replace("enabled", "disabled"),
            arm.replace("OCF", "OC"),
            "enabled\ninterpreter /usr/bin/python3\nflags: F\noffset 0\nmagic 6f0d0d0a\n".to_owned(),
            "enabled\ninterpreter /usr/bin/jexec\nflags: F\nextension .jar\n".to_owned(),
            String::new(),
        ] {
            assert_eq!(architecture(&other), None, "{other}");
        }
    }

    #[test]
    fn host_runs_its_native_platform() {
        let host = Platform::of_this_host();
        let all = platforms(&host);
        assert_eq!(all[0].architecture, host.architecture);
        assert!(runs(&host, &host));
        let unknown = Platform { architecture: "pdp11".to_owned(), ..host.clone() };
        assert!(!runs(&host, &unknown));
    }
}
