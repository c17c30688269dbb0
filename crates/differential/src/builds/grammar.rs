//! Pure. The grammar of Dockerfiles and edits. It uses few names, so that steps touch each other's files and variables.

use super::{Edit, Instruction, Project};
use crate::random::Random;

const DIRECTORIES: &[&str] =
    &["/app", "/app/sub", "/tmp", "/srv", "/lib", "/home/app", "/data", "/var/run", "rel", "."];

/// `@DIR@` is one of [`DIRECTORIES`].
const SCRIPTS: &[&str] = &[
    "mkdir -p @DIR@; echo «1¦2¦$A¦$B» «>¦>>»@DIR@/«f¦a.txt»",
    "mkdir -p @DIR@/new/deep",
    "rm -rf «/app¦/data¦/data/seed¦/usr/lib/old¦/srv¦a.txt¦/app/*»",
    "rm -rf /data; «mkdir /data; echo new >/data/new¦echo file >/data¦ln -s /tmp /data»",
    "mv «/data¦/app¦/usr/lib/old¦a.txt» /tmp/moved",
    "chmod «700¦755¦2755¦1777» «@DIR@¦/data/seed»",
    "chown «app¦5:6¦0:0» «@DIR@¦-R /data¦-h /lib»",
    "ln «-s ¦»/usr/lib/old @DIR@/linked",
    "ln -s «/tmp¦/missing¦../data» /app",
    "mkfifo /tmp/fifo",
    "touch /usr/lib/old",
    "echo x >/tmp/gone; rm /tmp/gone",
    "env | sort >/tmp/env",
    "(id; pwd; umask) >/tmp/who",
    "cat a.txt /app/a.txt /app/f >/tmp/read",
];

/// A flag of RUN, and a script that shows its effect.
const RUN_FLAGS: &[(&str, &str)] = &[
    (
        "--mount=type=cache,id=@CASE@-@STAGE@,target=/cache«¦,uid=1000,gid=50¦,mode=0700¦,sharing=«locked¦private»¦,ro»",
        "«echo x >>/cache/n¦cat /cache/n >/tmp/cached¦stat -c %a:%u:%g /cache >/tmp/cached»",
    ),
    ("--mount=type=cache,id=@CASE@-home,target=«/home/app/.cache/pip¦rel/cache¦/data»", "true"),
    ("--mount=type=bind,target=/mnt«¦,source=dir¦,from=extra»«¦,rw»", "touch /mnt/w; find /mnt | sort >/tmp/bound"),
    ("--mount=source=«a.txt¦link¦dir/c.txt»,target=/opt/in/file«¦,rw»", "cat /opt/in/file«¦ >/tmp/bound»"),
    ("--mount=from=@FROM@,source=«/tmp¦/etc¦/lib»,target=/mnt«¦,rw»", "(stat -c %a:%u /mnt; ls /mnt) >/tmp/bound"),
    ("--mount=type=tmpfs,target=«/data¦/data/t/u»«¦,size=1m»", "echo x >/data/t1; ls /data >/tmp/listed"),
    (
        "--mount=type=secret,id=«token¦token,required¦absent»«¦,uid=1000¦,mode=0444¦,target=/app/s/token¦,env=TOKEN»",
        "(stat -c %n:%a:%u:%s /run/secrets/* /app/s/*; echo ${TOKEN-unset}) >/tmp/secret",
    ),
    ("--mount=type=ssh", "ls /run >/tmp/ssh"),
    ("--network=«none¦default»", "ls /sys/class/net >/tmp/interfaces"),
];

const SOURCES: &[&str] = &[
    "a.txt",
    "«b.txt¦run.sh¦link¦.hidden¦/dir/../a.txt¦${NONE:-a}.txt»",
    "«dir¦dir/¦dir/.¦dir/sub¦dir/empty¦dirlink¦dirlink/c.txt»",
    ".",
    "«*.txt¦dir/*.???¦[ab].txt¦d*r/sub¦a.txt nothing*¦dir/s*»",
    "«one.tar¦two.tar.gz¦*.tar*»",
];

const METADATA: &[(&str, &str)] = &[
    (
        "ENV",
        "«A¦B»=«1¦two¦\"a b\"¦$A¦${B:-unset}¦${A:+set}x¦'$A'¦\\$A¦¦${BASE#i}¦${BASE%%g*}¦${BASE/a/o}»«¦ C=$A¦ \\\n  C=3»",
    ),
    ("ENV", "«A old form¦PATH=/app:$PATH¦HOME=/tmp¦BASE=»"),
    ("ARG", "«A¦B¦GLOBAL¦TARGETARCH¦BASE»«¦=arg¦=$A¦ C=4»"),
    ("LABEL", "«a¦\"b c\"¦x.$A»=«1¦\"\"¦\"$B\"»«¦ z=2»"),
    ("USER", "«app¦root¦1000¦1234¦app:staff¦5:6¦$NONE»"),
    ("EXPOSE", "«80¦53/udp¦80/TCP 443¦7000-7002¦${NONE:-81}¦$NONE»"),
    ("VOLUME", "«/data¦/vol¦[\"/app\", \"/vol/\"]¦/v1 /v$BASE»"),
    ("CMD", "«echo $A¦[\"echo\", \"$A\"]¦[]¦['x']»"),
    ("ENTRYPOINT", "«echo e¦[\"echo\"]¦[]¦[\"\"]»"),
    ("SHELL", "[«\"/bin/sh\"¦\"env\", \"S=1\", \"sh\"», \"-c\"]"),
    ("STOPSIGNAL", "«SIGINT¦9¦quit¦${NONE:-SIGUSR1}»"),
    (
        "HEALTHCHECK",
        "«NONE¦«¦--interval=1h ¦--timeout=3s --retries=2 ¦--start-period=1m --start-interval=50s »CMD «true¦[\"true\"]»»",
    ),
    ("MAINTAINER", "Some One <one@example.test>"),
    ("ONBUILD", "«ENV A=trigger¦COPY a.txt /triggered¦RUN echo t >>/tmp/trigger¦WORKDIR /app¦ARG B=trigger»"),
];

const FILE_EDITS: &[&str] = &[
    "echo more >>«a.txt¦b.txt¦dir/c.txt¦dir/sub/e.txt¦../extra/x¦../secret»",
    "echo A.TXT >a.txt",
    "touch «a.txt¦dir¦dir/c.txt¦new.txt¦dir/new.txt»",
    "chmod «755¦400¦4755» «a.txt¦run.sh¦dir/c.txt»",
    "chown 9:9 a.txt",
    "rm -r dir/«d.log¦sub/e.txt¦up»",
    "mv dir/d.log dir/renamed.log",
    "ln -sfn b.txt «link¦dir/up»",
    "rm dir/d.log; mkdir dir/d.log",
    "printf '«**/*.log¦dir/sub/*¦dir/*.*\\n!dir/c.txt¦with*¦/new.txt»\\n' >.dockerignore",
];

const OPTIONS: &[&str] = &[
    "--build-arg=«A¦B¦GLOBAL»=«cli¦other¦»",
    "--build-arg=«A=cli¦HTTP_PROXY=http://proxy.test¦SOURCE_DATE_EPOCH=1700000000»",
    "--label=a=cli",
    "--target=s0",
    "«--no-cache¦--no-cache-filter=s«0¦1»»",
    "--network=default",
];

struct Generator<'a> {
    random: &'a mut Random,
    /// For each stage, whether it has a shell.
    has_shell: Vec<bool>,
    next_id: usize,
}

pub fn project(random: &mut Random) -> Project {
    let stages = random.pick(&[1, 1, 1, 2, 2, 3]);
    let mut generator = Generator { random, has_shell: Vec::new(), next_id: 0 };
    let (mut instructions, mut editable) = (Vec::new(), Vec::new());
    if generator.random.percent(25) {
        instructions.push(generator.finish(0, "ARG", &[], "GLOBAL«¦=global» IMAGE=base:1"));
    }
    for stage in 0..stages {
        instructions.push(generator.stage(stage));
        for _ in 0..2 + generator.random.below(7 / stages) {
            let instruction = generator.instruction(stage);
            editable.push((stage, instruction.id));
            instructions.push(instruction);
        }
    }
    let mut rounds = Vec::new();
    for round in 0..generator.random.pick(&[2, 2, 2, 2, 3]) {
        let count = generator.random.below(2) + usize::from(round > 0);
        rounds.push((0..count).map(|_| generator.edit(&editable)).collect());
    }
    Project { instructions, rounds }
}

impl Generator<'_> {
    /// Creates an instruction from templates.
    fn finish(&mut self, stage: usize, keyword: &'static str, flags: &[&str], arguments: &str) -> Instruction {
        let id = self.next_id;
        self.next_id += 1;
        let directory = self.random.pick(DIRECTORIES);
        let earlier: Vec<usize> = (0..stage).filter(|earlier| self.has_shell[*earlier]).collect();
        let from = if earlier.is_empty() { "base:1".to_owned() } else { format!("s{}", self.random.pick(&earlier)) };
        let mut fill = |template: &str| {
            let text = self.random.text(&[template]).replace("@DIR@", directory).replace("@FROM@", &from);
            // Stages run concurrently, so they must not share a writable cache mount.
            text.replace("@STAGE@", &stage.to_string())
        };
        Instruction { id, keyword, flags: flags.iter().map(|flag| fill(flag)).collect(), arguments: fill(arguments) }
    }

    fn stage(&mut self, stage: usize) -> Instruction {
        let scratch = self.random.percent(8);
        self.has_shell.push(!scratch);
        let base = if scratch { "scratch" } else { "«@FROM@¦@FROM@¦${IMAGE:-base:1}»" };
        let flags: &[&str] = if self.random.percent(8) { &["--platform=$BUILDPLATFORM"] } else { &[] };
        // Docker cannot save an image without layers.
        let layer = if scratch { "\nCOPY .hidden /first" } else { "" };
        // The variable separates this run's cache entries from those of other runs.
        self.finish(stage, "FROM", flags, &format!("{base} AS s{stage}\nENV CASE=@CASE@{layer}"))
    }

    fn instruction(&mut self, stage: usize) -> Instruction {
        match self.random.below(100) {
            0..32 if self.has_shell[stage] => self.run(stage),
            0..58 => self.copy(stage),
            58..68 => self.finish(stage, "WORKDIR", &[], "«@DIR@¦@DIR@¦@DIR@/w/¦«/¦..¦/w$BASE¦$NONE»»"),
            _ => {
                let (keyword, arguments) = self.random.pick(METADATA);
                self.finish(stage, keyword, &[], arguments)
            }
        }
    }

    fn run(&mut self, stage: usize) -> Instruction {
        let (flag, script) = match self.random.below(100) {
            0..20 => (None, "true"),
            20..50 => {
                let (flag, script) = self.random.pick(RUN_FLAGS);
                (Some(flag), script)
            }
            50 => (None, "exit 3"),
            _ => (None, self.random.pick(SCRIPTS)),
        };
        // The output shows that the step ran. As the last command, it also lets the build continue after a denied
        // write.
        let mark = format!("echo ran-{}", self.next_id);
        let arguments = match self.random.below(10) {
            0 => format!("[\"sh\", \"-c\", \"{script}; {mark}\"]"),
            1 => format!("«<<END¦<<END\n#!/bin/sh¦sh <<'END'»\n{script}\n{mark}\nEND"),
            _ => format!("{script}; {mark}"),
        };
        self.finish(stage, "RUN", flag.as_slice(), &arguments)
    }

    fn copy(&mut self, stage: usize) -> Instruction {
        let mut flags = Vec::new();
        let link = self.random.percent(12);
        flags.extend(link.then_some("--link"));
        // User names need the stage's /etc/passwd.
        let has_names = self.has_shell[stage] && !link;
        let owner = if has_names { "--chown=«app¦app:staff¦5¦5:6»" } else { "--chown=«5¦5:6»" };
        flags.extend(self.random.percent(25).then_some(owner));
        flags.extend(self.random.percent(20).then_some("--chmod=«644¦755¦0700¦4755¦u+x,go-r¦a=rX»"));
        flags.extend(self.random.percent(6).then_some("--exclude=«*.log¦sub¦**/e.txt»"));
        let to = "@DIR@«/¦/¦/¦¦/name¦/new/deep/»";
        let earlier = format!("--from=«s¦»{}", self.random.below(stage.max(1)));
        let (keyword, from, arguments) = match self.random.below(if stage > 0 { 20 } else { 12 }) {
            0 => ("COPY", None, "<<«END¦'END'¦-END» @DIR@/here\n\tvalue $A\nEND".to_owned()),
            1 => ("COPY", None, "«[\"with space\", \"a.txt\", \"@DIR@/\"]¦a.txt dir @DIR@/»".to_owned()),
            2 => ("COPY", Some("--from=extra"), format!("«x¦.» {to}")),
            3..9 => ("COPY", None, format!("{} {to}", self.random.pick(SOURCES))),
            9..11 => ("ADD", None, format!("«{}¦one.tar¦*.tar*» {to}", self.random.pick(SOURCES))),
            11..17 => ("COPY", Some("--from=@FROM@"), format!("«/tmp¦/tmp/*¦/lib¦/home¦etc/passwd¦/dat*» {to}")),
            _ => ("COPY", Some(earlier.as_str()), "/[adt][pam]* @DIR@/".to_owned()),
        };
        flags.extend(from);
        // Docker's two image stores agree on a linked copy only if it goes to a new directory.
        let is_linked = link && !flags.iter().any(|flag| flag.starts_with("--chmod"));
        let arguments =
            if is_linked { arguments.replace("@DIR@", &format!("/linked{}", self.next_id)) } else { arguments };
        self.finish(stage, keyword, &flags, &arguments)
    }

    fn edit(&mut self, editable: &[(usize, usize)]) -> Edit {
        let (stage, id) = self.random.pick(editable);
        match self.random.below(10) {
            0..4 => Edit::Files(self.random.text(FILE_EDITS)),
            4..6 => Edit::Option(self.random.text(OPTIONS)),
            6..8 => Edit::Replace(Instruction { id, ..self.instruction(stage) }),
            8 => Edit::InsertAfter(id, self.instruction(stage)),
            _ => Edit::Remove(id),
        }
    }
}
