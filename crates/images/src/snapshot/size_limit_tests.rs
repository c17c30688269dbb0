use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use super::*;

#[test]
fn reserved_project_ids_are_parsed() {
    let names = "# the projects\nweb:1000001\nbroken\n web2 : 1000002 \n:x\n";
    assert_eq!(declared(names, 1), [1_000_001, 1_000_002]);
    let paths = "1000003:/srv/web\n#1000004:/srv\n1000005 : /data\n";
    assert_eq!(declared(paths, 0), [1_000_003, 1_000_005]);
}

#[test]
fn missing_project_quota_support_suggests_a_remedy() {
    let place = tempfile::tempdir().unwrap();
    let quotas = ProjectQuotas::open(place.path()).unwrap();
    let Err(error) = quotas.limit(&[place.path()], 1 << 20) else {
        stack_testenv::skip("the temporary directory has project quotas")
    };
    let text = error.to_string();
    assert!(
        text.starts_with("--storage-opt is supported only for overlay over xfs with 'pquota' mount option"),
        "{text}"
    );
    assert!(text.contains("prjquota") && text.contains("tune2fs"), "{text}");
    // A snapshot without a limit has no project of its own and can be released.
    assert_eq!(quotas.of_snapshot(place.path()).unwrap(), None);
    quotas.release(FIRST_PROJECT_ID).unwrap();
}

/// Creates an ext4 image and mounts it in this thread's mount namespace. `None` if the kernel lacks project quotas.
fn mounted(place: &Path) -> Option<PathBuf> {
    let (image, root) = (place.join("image"), place.join("root"));
    File::create(&image).unwrap().set_len(64 << 20).unwrap();
    fs::create_dir(&root).unwrap();
    let made = stack_testenv::command("mke2fs").args(["-q", "-t", "ext4", "-O", "project,quota"]).arg(&image).status();
    assert!(made.unwrap().success());
    unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
    // The loop device is released with the mount, which ends with the thread.
    let done = Command::new("mount").args(["-o", "loop,prjquota"]).args([&image, &root]).output().unwrap();
    done.status.success().then_some(root)
}

/// Whether a process subject to quotas can write this many KiB. CAP_SYS_RESOURCE bypasses quotas, but overlayfs never
/// uses it for writes.
fn write(path: &Path, kibibytes: u32) -> bool {
    let (to, count) = (format!("of={}", path.display()), format!("count={kibibytes}"));
    let done = Command::new("dd").args(["if=/dev/zero", "bs=1k", &to, &count]).uid(65534).gid(65534).output().unwrap();
    let output = String::from_utf8_lossy(&done.stderr).into_owned();
    assert!(done.status.success() || output.contains("quota exceeded") || output.contains("No space left"), "{output}");
    done.status.success()
}

#[test]
fn a_limit_is_enforced_recovered_and_released() {
    let place = tempfile::tempdir().unwrap();
    fs::set_permissions(place.path(), fs::Permissions::from_mode(0o755)).unwrap();
    std::thread::scope(|scope| {
        let test = scope.spawn(|| {
            let Some(root) = mounted(place.path()) else {
                stack_testenv::skip(
                    "this kernel has no project quotas for ext4; `make test-full` checks them in a virtual machine",
                )
            };
            let make = |name: &str| {
                let home = root.join(name);
                for part in ["upper", "work"] {
                    fs::create_dir_all(home.join(part)).unwrap();
                    fs::set_permissions(home.join(part), fs::Permissions::from_mode(0o777)).unwrap();
                }
                home
            };
            let quotas = ProjectQuotas::open(&root).unwrap();
            let limit = |home: &Path| {
                let (upper, work) = (home.join("upper"), home.join("work"));
                quotas.limit(&[&upper, &work], 1 << 20).unwrap()
            };
            let (one, two) = (make("one"), make("two"));
            limit(&one).keep();
            limit(&two).keep();
            let number = |home: &Path| quotas.of_snapshot(home).unwrap();
            assert_eq!((number(&one), number(&two)), (Some(FIRST_PROJECT_ID), Some(FIRST_PROJECT_ID + 1)));
            // A snapshot's two directories share one quota, separate from other snapshots.
            assert!(write(&one.join("work/half"), 512));
            assert!(!write(&one.join("upper/large"), 600));
            assert!(write(&two.join("upper/large"), 600));
            fs::rename(one.join("work/half"), one.join("upper/half")).unwrap();

            // A new instance finds the existing projects, and released ids are free.
            let again = ProjectQuotas::open(&root).unwrap();
            assert_eq!(again.of_snapshot(&one).unwrap(), Some(FIRST_PROJECT_ID));
            drop(again.limit(&[], 1 << 20).unwrap());
            assert_eq!(
                again.limit(&[], 1 << 20).unwrap().number,
                FIRST_PROJECT_ID + 2,
                "those with files are nobody else's"
            );
            again.release(FIRST_PROJECT_ID).unwrap();
            assert!(write(&one.join("upper/large"), 2048));
            fs::remove_dir_all(&one).unwrap();
            assert_eq!(again.limit(&[], 1 << 20).unwrap().number, FIRST_PROJECT_ID);
            drop((quotas, again));
            umount2(&root, MntFlags::MNT_DETACH).unwrap();
        });
        test.join().unwrap();
    });
}
