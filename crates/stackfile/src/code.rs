//! Pure. Diagnostic codes. A code's number and meaning never change.

use std::fmt;

use serde::{Serialize, Serializer};

use crate::diagnostic::Severity;

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $text:literal, $severity:ident, $explanation:literal;)*) => {
        /// The kind of problem that a diagnostic reports.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Code {
            $($(#[$doc])* $name,)*
        }

        impl Code {
            /// Every code, in numeric order.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The code as a string, such as `E0301`.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// The severity, which determines whether a file with this problem can be deployed.
            #[must_use]
            pub const fn severity(self) -> Severity {
                match self { $(Self::$name => Severity::$severity,)* }
            }

            /// A few sentences for newcomers on the problem, its cause and the fix.
            #[must_use]
            pub const fn explanation(self) -> &'static str {
                match self { $(Self::$name => $explanation,)* }
            }
        }
    };
}

codes! {
    /// A file could not be read.
    Unreadable = "E0101", Error, "A file that the stack needs (the stack file itself, an `env_file`, an `include`, an `extends.file`, a \
         seccomp profile) could not be read.\n\nRelative paths are resolved from the directory of the first stack \
         file. Check the spelling and that the file is in the project; mark an optional `env_file` with `required: \
         false`.";
    /// The file is not valid YAML.
    Syntax = "E0102", Error, "The file is not valid YAML, so nothing after this position could be parsed.\n\nCommon causes: a tab in \
         the indentation (YAML requires spaces), a missing space after a colon (`image:nginx`), an unclosed quote \
         or bracket, or an unquoted value that starts with a special character such as `*`, `&`, `!`, `%`, `@` or \
         a backtick.";
    /// The same key twice in one mapping.
    DuplicateKey = "E0103", Error, "A mapping has the same key twice. Only one value can apply, and other tools differ in which one they \
         use.\n\nRemove or rename one of them. Two services need two names; two values of one attribute belong in \
         one list.";
    /// Nested too deeply.
    TooDeep = "E0104", Error, "The file is nested more deeply than any stack file needs. It is rejected so that a malicious file cannot \
         exhaust memory.";
    /// The file or its alias expansion is too large.
    TooLarge = "E0105", Error, "The file is too large, or its aliases (`*name`) expand to far more than its own size. It is rejected so \
         that a malicious file cannot exhaust memory.\n\nA stack file is limited to 4 MiB, and may expand to \
         150,000 keys and values and 32 MiB of text.";
    /// A key that is not a string.
    KeyNotText = "E0106", Error, "A mapping key is a number, a boolean, a list or empty, where a name is expected.\n\nA name that looks \
         like a number needs quotes: `\"123\":`.";
    /// The document is not a mapping.
    NotAMapping = "E0107", Error, "A stack file is a mapping of keys such as `services:` and `volumes:` to their values. This one is a list or a single value.";
    /// An unsupported YAML tag.
    UnknownTag = "E0108", Error, "The YAML tag (`!something`) on this value has no meaning in a stack file.\n\nThe supported tags are \
         `!reset` and `!override`, which change how files are merged, and YAML's own `!!str`, `!!int`, `!!float`, \
         `!!bool`, `!!null`, `!!map`, `!!seq`.";
    /// `<<` with a value that is not a mapping.
    BadMergeKey = "E0109", Error, "The merge key `<<` takes an alias of a mapping, or a list of such aliases: `<<: *defaults`.";
    /// There are more diagnostics than can be shown.
    TooManyProblems = "E0199", Error, "Only the first problems in a file are shown. Fix them and check again.";

    /// A malformed variable reference.
    BadTemplate = "E0201", Error, "A `$` in a value starts a variable reference: `$NAME`, `${NAME}`, `${NAME:-default}`, `${NAME-default}`, \
         `${NAME:?message}`, `${NAME?message}`, `${NAME:+replacement}`, `${NAME+replacement}`. This one matches \
         none of these forms.\n\nWrite a literal dollar sign, such as in a password or a shell command, as `$$`.";
    /// `${NAME:?message}` without a value.
    RequiredVariable = "E0202", Error, "The stack file requires this variable to have a value (`${NAME:?…}`), but it has none.\n\nSet it in the \
         environment, in the `.env` file next to the stack file, or in a file passed with `--env-file`.";
    /// An unset variable.
    UnsetVariable = "E0251", Warning, "A variable without a default is not set, so it is replaced with an empty string, as in Docker \
         Compose.\n\nSet the variable, give it a default (`${NAME:-default}`), require it (`${NAME:?message}`), or \
         use `$$` for a literal dollar sign.";

    /// A key that does not exist here.
    UnknownKey = "E0301", Error, "The Compose Specification does not define this key here. It is rejected rather than ignored, because a \
         misspelt key would silently have no effect.\n\nCommon causes: a typo, or indentation that puts the key \
         under the wrong parent. Custom keys must start with `x-`.";
    /// A value of the wrong type.
    WrongType = "E0302", Error, "The value has the wrong type for this key: a list where a mapping is expected, a number where a string is \
         expected, and so on.\n\nA string that looks like a number or a boolean needs quotes: `\"1.10\"`, \
         `\"yes\"`.";
    /// A required key is missing.
    MissingKey = "E0303", Error, "This mapping requires the key that the message names.";
    /// Not one of the allowed values.
    NotAllowed = "E0304", Error, "This key takes one of a few fixed values, which the message lists.";
    /// The same item twice.
    DuplicateItem = "E0305", Warning, "This list contains the same item twice. The duplicate is ignored, as in Docker Compose; one of them is \
         redundant or misspelt.";
    /// A name with invalid characters.
    BadName = "E0306", Error, "Names of services, networks, volumes, configs and secrets may contain letters, digits, `.`, `_` and `-`. \
         A stack name may contain lower-case letters, digits, `_` and `-`, and must start with a letter or a \
         digit. All names are limited to 63 characters.";
    /// An invalid port.
    BadPort = "E0310", Error, "A port is written `CONTAINER`, `HOST:CONTAINER` or `ADDRESS:HOST:CONTAINER`, followed by `/udp` or \
         `/sctp` if it is not TCP. Ranges such as `8000-8010:80-90` must have the same length on both sides. Ports \
         are numbers from 1 to 65535.";
    /// An invalid short-form volume.
    BadVolume = "E0311", Error, "A volume is written `TARGET`, `SOURCE:TARGET` or `SOURCE:TARGET:OPTIONS`. The source is a host path (a \
         bind mount) or a volume name; the target is an absolute path in the container; the comma-separated \
         options are `ro`, `rw`, `nocopy`, `z`, `Z`, `cached`, `delegated`, `consistent` and propagation modes \
         such as `rslave`.";
    /// An invalid duration.
    BadDuration = "E0312", Error, "A duration is a sequence of numbers with units: `10s`, `1m30s`, `250ms`, `1.5h`. The units are `us`, \
         `ms`, `s`, `m` and `h`.";
    /// An invalid size.
    BadSize = "E0313", Error, "A size is a number of bytes, or a number with a unit: `512k`, `64m`, `1.5g`, also `mb` and `MiB`. Every unit is a power of 1024.";
    /// A number that is out of range.
    OutOfRange = "E0314", Error, "The number is out of range for this key; the message states the valid range.";
    /// An invalid IP address.
    BadAddress = "E0315", Error, "An IPv4 or IPv6 address is expected, such as `192.0.2.7` or `2001:db8::7`.";
    /// A command line that cannot be split.
    BadCommandLine = "E0316", Error, "A command given as a string is split into words as in a shell, and this one has an unterminated quote or \
         a trailing backslash.\n\nClose the quote, or use the command as a list: `[\"sh\", \"-c\", \"echo hi\"]`.";
    /// An invalid device.
    BadDevice = "E0318", Error, "A device is written `HOST-PATH`, `HOST-PATH:CONTAINER-PATH` or `HOST-PATH:CONTAINER-PATH:PERMISSIONS`; \
         permissions are any of `r`, `w` and `m`. A CDI device is written `VENDOR/CLASS=NAME`, or is requested \
         under `gpus` or `deploy.resources.reservations.devices`: from the `nvidia` driver by `count` or \
         `device_ids`, or from the `cdi` driver by fully qualified names under `device_ids`.";
    /// An invalid `extra_hosts` entry.
    BadHostEntry = "E0320", Error, "An entry of `extra_hosts` is `NAME=ADDRESS` or `NAME:ADDRESS`.";
    /// An invalid placement constraint.
    BadConstraint = "E0321", Error, "A placement constraint is `ATTRIBUTE == VALUE` or `ATTRIBUTE != VALUE`. Attributes are `node.id`, `node.hostname`, `node.ip`, `node.role`, `node.platform.os`, `node.platform.arch`, `node.labels.KEY` and `engine.labels.KEY`.";
    /// A path that must be absolute.
    NotAbsolute = "E0322", Error, "A path in a container must be absolute, starting with `/`.";
    /// An invalid value for this key.
    BadValue = "E0323", Error, "The value is not valid for this key; the message says what is expected.";
    /// A secret or config that is too large.
    TooMuchContent = "E0324", Error, "A secret or config is limited to 500 KiB, and those of one stack to 4 MiB in total, because every \
         controller stores them and sends them to each host that needs them.\n\nPut large files into an image, or \
         on a volume.";

    /// `extends` refers to a service that does not exist.
    ExtendsUnknown = "E0401", Error, "`extends` names a service that the file does not define. The service is looked up in `extends.file`, or \
         in the same file if none is given.";
    /// Services that extend each other.
    ExtendsCycle = "E0402", Error, "Services extend each other in a cycle, so none of them has a base definition.";
    /// Files that include each other.
    IncludeCycle = "E0403", Error, "Files include each other in a cycle. Remove one of the includes, or move the shared parts to a third file.";
    /// An included file conflicts with an existing definition.
    IncludeConflict = "E0404", Error, "An included file defines something that is defined differently elsewhere. The including file cannot \
         override included definitions.\n\nRename one of them, or include a list of files in which later ones \
         override earlier ones: `include: [{path: [base.yml, changes.yml]}]`.";
    /// An invalid environment file.
    BadEnvironmentFile = "E0405", Error, "A line of an environment file is not `NAME=VALUE`.\n\nValues may be in single quotes (taken literally) or \
         double quotes (`\\n` and variables are expanded); quotes must be closed; a comment after a value needs a \
         space before its `#`.";

    /// A service has no image to run.
    NothingToRun = "E0501", Error, "A service needs an `image`: there is nothing to run otherwise.";
    /// A reference to something that the file does not define.
    Undefined = "E0502", Error, "A service refers to a network, volume, config, secret or service that the stack file does not \
         define.\n\nDefine it in the corresponding top-level section, even if empty (`volumes: {data: }`), or \
         correct the name.";
    /// Services that depend on each other.
    DependencyCycle = "E0506", Error, "Services depend on each other in a cycle, so none of them can start first.";
    /// Two keys that contradict each other.
    Conflict = "E0507", Error, "Two keys contradict each other, or cannot be used together; the message names both. Remove one.";
    /// The stack name is missing or invalid.
    StackName = "E0511", Error, "A stack name consists of lower-case letters, digits, `_` and `-`, and starts with a letter or a \
         digit.\n\nIt is taken from the command line, else from the variable COMPOSE_PROJECT_NAME, else from \
         `name:` in the stack file, else from the directory name.";
    /// The stack has no services.
    NoServices = "E0512", Error, "The file has no services, or none that the chosen profiles enable: there is nothing to deploy.";

    /// A feature that is not implemented yet.
    NotSupportedYet = "E0601", Error, "The key is part of the Compose Specification, but this version of stack does not support it yet. It is \
         rejected rather than ignored, so that nothing runs differently from what the file says.\n\nThe hint says \
         what to do instead.";
    /// A key that does not apply in a cluster.
    Refused = "E0602", Error, "The key is part of the Compose Specification, but has no meaning in a cluster, or cannot be supported \
         safely there. It is rejected rather than ignored. The hint says what to do instead.";
    /// A relative bind mount that cannot be shipped.
    RelativeBind = "E0603", Error, "A service mounts a path on the deploying machine that cannot be shipped to the hosts: it is unreadable, a \
         socket or a device, under `~user`, or missing with `create_host_path: false`.\n\nFiles and directories \
         under `./`, `../` and `~/` are shipped. An absolute path refers to the host that runs the task.";

    /// A version that `docker stack deploy` does not support; only with `--docker-stack`.
    DockerStackVersion = "E0604", Error, "`stack check --docker-stack` checks that `docker stack deploy` also accepts the file, and that command \
         accepts only versions 3 to 3.13, or no version. Both stack and Docker Compose ignore the key.";
    /// The files declare different `version` values. Only reported with `--docker-stack`.
    DockerStackVersions = "E0605", Error, "`stack check --docker-stack` checks that `docker stack deploy` also accepts the files, and that command \
         merges files only if they have the same version. Both stack and Docker Compose ignore the key.";

    /// A key that is accepted with a caveat.
    Noted = "E0901", Warning, "The key is accepted, but does not have the full effect that it has in Docker Compose on a single host; \
         the message says what differs. Each note is reported once, however often the key occurs.";
    /// A number where a string is expected.
    NumberAsText = "E0902", Warning, "The value is unquoted and looks like a number, so YAML reads it as one: `1.10` becomes `1.1`, `0644` \
         becomes `420`, `1_000` becomes `1000`.\n\nPut it in quotes if it is meant as a string.";
    /// `yes` as a boolean.
    OldBoolean = "E0903", Warning, "`yes`, `no`, `on`, `off`, `y` and `n` are booleans only in YAML 1.1. They are read as booleans here, as \
         in Docker Compose.\n\nWrite `true` or `false`.";
    /// An image without a version.
    FloatingTag = "E0904", Warning, "The image has no tag, or the tag `latest`, so each deploy may get a different version. Within one deploy \
         all hosts run the same image, because the tag is pinned to a digest.\n\nSpecify a version: `nginx:1.27`.";
    /// The obsolete key `version`.
    ObsoleteVersion = "E0905", Warning, "The key `version` is obsolete and is ignored. Remove it.";
    /// An unquoted port that YAML 1.1 reads as a base-60 number.
    PortNeedsQuotes = "E0906", Warning, "YAML 1.1 parsers read an unquoted port mapping such as `22:22` as a base-60 number, so other tools may \
         see `1342`.\n\nPut port mappings in quotes.";
    /// A dollar sign that was probably meant literally.
    DollarInSecret = "E0907", Warning, "A value that looks like a password contains a `$` that starts a variable reference, and the variable is \
         not set.\n\nWrite a literal dollar sign as `$$`.";
    /// An unknown option of a short-form volume.
    UnknownOption = "E0908", Warning, "A short-form volume has an unknown option after its second colon. It is ignored, as in Docker \
         Compose.\n\nValid options are `ro`, `rw`, `nocopy`, `z`, `Z`, `cached`, `delegated`, `consistent` and \
         propagation modes such as `rslave`.";
    /// A volume whose data is on one host only, and would not follow a task to another host.
    DataOnOneHost = "E0909", Warning, "A named volume is a directory on one host. Replicas on different hosts do not see each other's data, and \
         a replica that starts on another host finds an empty volume.\n\n`x-stack-per-replica: true` gives each \
         replica its own volume, which it always returns to. A volume's `driver_opts` can mount shared storage. \
         `deploy.placement.constraints` can keep all replicas on one host. For a cache, use `x-stack-when-lost: \
         start-empty`.\n\nA canary shares the copy on its host with an old task. A `pre_start` step shares only named volumes \
         with its service.";
    /// `start-first` where the old and new task can never run together.
    NeverStartsFirst = "E0910", Warning, "With `start-first`, the new task of an update should start before the old one stops, but no host can run \
         both: they would share a host port or a single-writer volume, or exceed `max_replicas_per_node`.\n\nThe \
         update still runs. The new task's image is pulled first, then the old task is stopped and the new one \
         started.";
    /// A schedule that never runs.
    NoBackups = "E0911", Warning, "A schedule (`x-stack-backup`) backs up only a volume that is on a host's disk and is mounted by a \
         replicated service of the same stack. This volume does not qualify, or its day does not exist, so no backup is written. A volume \
         that no service mounts gets no standby copy either.";
    /// An open route to a path that another route protects.
    BypassedRule = "E0912", Warning, "`allow`, `basic_auth` and `forward_auth` protect the URL of their route, not the path in the container. \
         Another route to the same port reaches that path without the rule, through `strip_path` or under another host name.\n\nAdd \
         a route with the rule for the URL in the message, or serve the protected pages on a port of their own.";
    /// Valid, but the application or its data is treated differently than by Docker Compose.
    Differs = "E0913", Warning, "The file is accepted, but something that it asks for does not happen, or its data goes to another place \
         than with Docker Compose. The message says what.";
    /// Something that reaches only the host of its task.
    OnlyItsHost = "E0914", Warning, "In Docker Compose all containers share one host. In a cluster each service may run on another one, \
         and may move. The Docker socket lists only the containers of its host, and a port on a loopback address is open only \
         on the host of the task.\n\nThe hint has the line that chooses the host, or that confirms the mount.";
}

impl Code {
    /// Whether the diagnostic is informational: the file is correct and no action is needed. As text, only `stack check --verbose`
    /// shows it.
    #[must_use]
    pub const fn is_note(self) -> bool {
        matches!(
            self,
            Self::DuplicateItem
                | Self::Noted
                | Self::OldBoolean
                | Self::FloatingTag
                | Self::ObsoleteVersion
                | Self::PortNeedsQuotes
        )
    }

    /// The heading in human-readable output. JSON and SARIF carry only the [`Severity`].
    pub(crate) const fn heading(self, severity: Severity) -> &'static str {
        match severity {
            Severity::Error => "error",
            Severity::Warning if self.is_note() => "note",
            Severity::Warning if matches!(self, Self::DataOnOneHost) => "DATA WARNING",
            Severity::Warning => "warning",
        }
    }
}

impl fmt::Display for Code {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl Serialize for Code {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

/// Generates the documentation page that explains every code.
#[must_use]
pub fn codes_page() -> String {
    let mut page = String::from(
        "# Stack file diagnostics\n\nThis page is generated from the output of `stack explain`; a test keeps the \
         two in sync. A code never changes its number or meaning.\n\nAn error prevents a deploy. A warning concerns the \
         behaviour or the data of the application. A note needs no action, and appears only with `stack check --verbose` and in \
         JSON and SARIF, where its severity is `warning`.\n",
    );
    for code in Code::ALL {
        page.push_str(&format!("\n## {code} ({})\n\n{}\n", code.heading(code.severity()), code.explanation()));
    }
    page
}

/// The explanation of a code such as `E0301` (upper or lower case), for `stack explain`.
#[must_use]
pub fn explain(code: &str) -> Option<&'static str> {
    Code::ALL.iter().find(|known| known.as_str().eq_ignore_ascii_case(code)).map(|code| code.explanation())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_unique_ordered_and_explained() {
        for pair in Code::ALL.windows(2) {
            assert!(pair[0].as_str() < pair[1].as_str(), "{} comes before {}", pair[0], pair[1]);
        }
        for code in Code::ALL {
            assert!(code.explanation().len() > 40, "{code}");
            assert_eq!(explain(code.as_str()), Some(code.explanation()));
        }
        assert_eq!(explain("e0301"), Some(Code::UnknownKey.explanation()));
        assert_eq!(explain("E9999"), None);
    }
}
