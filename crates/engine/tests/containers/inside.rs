//! A container's view of its working directory, mounts, names and cgroups, as in Docker.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;

use crate::support::{shell, with_host};
use nix::mount::{MntFlags, MsFlags, umount2};
use stack_engine::ContainerChange;
use stack_engine::container::{
    ContainerConfig, ContainerMount, ContainerMountSource, DeviceMapping, ExecCommand, Resources,
};

fn mount(target: &str, source: ContainerMountSource) -> ContainerMount {
    ContainerMount { target: target.to_owned(), read_only: false, relabel: None, source }
}

fn tmpfs(target: &str) -> ContainerMount {
    mount(target, ContainerMountSource::Tmpfs { size: None, mode: None, options: Vec::new() })
}

fn volume(target: &str, subpath: Option<&str>) -> ContainerMount {
    let (name, subpath) = (Some("volume".to_owned()), subpath.map(str::to_owned));
    mount(target, ContainerMountSource::Volume { name, no_copy: false, subpath })
}

fn bind(target: &str, path: PathBuf, mapped: bool) -> ContainerMount {
    let source = ContainerMountSource::Bind {
        path,
        create_host_path: false,
        propagation: None,
        non_recursive: false,
        writable_below: false,
        mapped,
    };
    mount(target, source)
}

fn command(line: &str) -> ExecCommand {
    ExecCommand {
        arguments: ["sh", "-c", line].map(str::to_owned).to_vec(),
        output_limit: 1000,
        ..ExecCommand::default()
    }
}

#[test]
fn the_working_directory_may_be_unreachable_or_missing_in_a_read_only_root() {
    with_host("inside-directory", async |host| {
        fs::set_permissions(host.root.join("layers/base/root"), fs::Permissions::from_mode(0o700)).unwrap();
        let config = ContainerConfig {
            user: Some("web".to_owned()),
            working_dir: Some("/root/app".to_owned()),
            read_only: true,
            ..shell("pwd -P; sleep 999")
        };
        let id = host.start("one", config).await;
        host.says(&id, "/root/app").await;
        let outcome =
            host.engine.exec(&id, ExecCommand { working_dir: Some("/root".to_owned()), ..command("pwd -P") }).await;
        assert_eq!(outcome.unwrap().stdout, b"/root\n");
    });
}

#[test]
fn mounts_and_devices_are_visible_and_the_same_at_each_start() {
    with_host("inside-mounts", async |host| {
        let base = host.root.join("layers/base");
        fs::set_permissions(base.join("data"), fs::Permissions::from_mode(0o750)).unwrap();
        symlink("/data", base.join("home/web/link")).unwrap();
        fs::write(host.root.join("file"), "file\n").unwrap();
        let device = |target: &str| DeviceMapping {
            source: "/dev/zero".to_owned(),
            target: target.to_owned(),
            permissions: "r".to_owned(),
        };
        let config = ContainerConfig {
            mounts: vec![bind("/data/file", host.root.join("file"), false), tmpfs("/home/web/link"), tmpfs("/new")],
            devices: vec![device("/zero"), device("/new/zero")],
            tmpfs_inherits_mode: true,
            ..shell("cat /data/file; stat -c %a /data /new /zero /new/zero")
        };
        let id = host.start("one", config.clone()).await;
        host.wait(&id).await;
        host.engine.start(&id).await.unwrap();
        host.wait(&id).await;
        assert_eq!(host.output(&id).await, "file\n750\n1777\n666\n666\n".repeat(2));
        let (_, output) = host.run("two", ContainerConfig { tmpfs_inherits_mode: false, ..config }).await;
        assert!(output.starts_with("file\n1777\n"), "{output}");
    });
}

#[test]
fn generated_files_are_mounted_over_a_volume_on_etc() {
    with_host("inside-etc", async |host| {
        let config = ContainerConfig {
            mounts: vec![ContainerMount { read_only: true, ..volume("/etc", None) }],
            hostname: Some("mail.example.test".to_owned()),
            environment: BTreeMap::from([("HOME".to_owned(), String::new())]),
            read_only: true,
            ..shell("grep mail /etc/hosts | cut -f2; touch /etc/hosts 2>&1; echo $HOME; stat -c %a /.dockerenv")
        };
        let expected = "mail.example.test mail\ntouch: /etc/hosts: Read-only file system\n/root\n755\n";
        assert_eq!(host.run("one", config).await.1, expected);
    });
}

#[test]
fn systemd_has_its_cgroup_and_a_cpuset_can_be_set_later() {
    with_host("inside-cgroups", async |host| {
        let id = host.start("one", shell("sleep 999")).await;
        let line = "cd /sys/fs/cgroup; [ -e cgroup.controllers ] || grep -x 1 systemd/tasks || mkdir systemd";
        assert_eq!(host.engine.exec(&id, command(line)).await.unwrap().code, Some(0));
        let resources = Some(Resources { cpuset_cpus: Some("0".to_owned()), ..Resources::default() });
        host.engine.update(&id, ContainerChange { resources, ..ContainerChange::default() }).await.unwrap();
        let status = fs::read_to_string(format!("/proc/{}/status", host.pid(&id))).unwrap();
        assert!(status.contains("Cpus_allowed_list:\t0\n"), "{status}");
        assert!(status.contains("SigIgn:\t000000000000000"), "signals 32 and 33 are not ignored: {status}");
    });
}

struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        // `with_host` reports leaked mounts.
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

#[test]
fn configs_are_executable_and_subpaths_are_mounted_with_each_runtime() {
    with_host("inside-sources", async |host| {
        let memory = Mounted(host.root.join("memory"));
        fs::create_dir(&memory.0).unwrap();
        nix::mount::mount(Some("tmpfs"), &memory.0, Some("tmpfs"), MsFlags::MS_NOEXEC, None::<&str>).unwrap();
        let script = memory.0.join("script");
        fs::write(&script, "#!/bin/sh\necho ran\n").unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o555)).unwrap();
        let fill = shell("mkdir /v/directory; echo file >/v/file");
        host.run("fill", ContainerConfig { mounts: vec![volume("/v", None)], ..fill }).await;
        for runtime in [Some("runc"), None] {
            let config = ContainerConfig {
                runtime: runtime.map(str::to_owned),
                mounts: vec![
                    bind("/config", script.clone(), true),
                    bind("/plain", script.clone(), false),
                    volume("/file", Some("file")),
                    volume("/data", Some("directory")),
                ],
                ..shell("/config; /plain 2>/dev/null || echo noexec; cat /file; ls /data")
            };
            assert_eq!(host.run(runtime.unwrap_or("own"), config).await.1, "ran\nnoexec\nfile\nseed\n");
        }
    });
}
