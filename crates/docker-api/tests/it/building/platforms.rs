//! Multi-platform images and attestations.

use std::path::Path;

use serde_json::Value;
use stack_testenv::registry::Registry;

use crate::building::buildkit::{docker, run};
use crate::building::project::{Project, import_box};
use crate::clients::served::{Served, loopback_up, served};

/// Writes the architecture to `/made`, without libc. An amd64 CPU runs both variants.
const PROGRAM: &str = r#"
#ifdef __i386__
#define TEXT "386\n"
static long call(long number, long a, long b, long c) {
    long answer;
    __asm__ volatile("int $0x80" : "=a"(answer) : "a"(number), "b"(a), "c"(b), "d"(c) : "memory");
    return answer;
}
enum { WRITE = 4, OPEN = 5, EXIT = 1 };
#else
#define TEXT "amd64\n"
static long call(long number, long a, long b, long c) {
    long answer;
    __asm__ volatile("syscall" : "=a"(answer) : "a"(number), "D"(a), "S"(b), "d"(c) : "rcx", "r11", "memory");
    return answer;
}
enum { WRITE = 1, OPEN = 2, EXIT = 60 };
#endif
void _start(void) {
    static const char path[] = "/made", text[] = TEXT;
    long file = call(OPEN, (long)path, 0101, 0644);
    call(EXIT, call(WRITE, file, (long)text, sizeof text - 1) != sizeof text - 1, 0, 0);
}
"#;

/// Fetches a raw document with skopeo.
async fn raw(served: &Served, project: &Project, place: &str) -> Value {
    let arguments = ["inspect", "--raw", "--tls-verify=false", place];
    let (is_fine, output) = run(served, &project.directory, &stack_testenv::tool("bin/skopeo"), &arguments).await;
    assert!(is_fine, "{output}");
    serde_json::from_str(&output).unwrap()
}

fn architectures(index: &Value) -> Vec<&str> {
    let manifests = index["manifests"].as_array().unwrap();
    manifests.iter().map(|manifest| manifest["platform"]["architecture"].as_str().unwrap()).collect()
}

#[test]
fn one_build_makes_images_of_several_platforms() {
    if std::env::consts::ARCH != "x86_64" {
        stack_testenv::skip("it runs images for amd64 and 386 natively");
    }
    served("build-platforms", async |served| {
        loopback_up();
        let registry = Registry::start().expect("a registry");
        let name = format!("{}/several:1", registry.address());
        let project = Project::new(&served, "platforms", &[("program.c", PROGRAM)]);
        for (option, name) in [("-m32", "386"), ("-m64", "amd64")] {
            let arguments =
                [option, "-O1", "-static", "-nostdlib", "-fno-stack-protector", "-fno-pic", "-o", name, "program.c"];
            let (is_fine, output) = run(&served, &project.directory, Path::new("gcc"), &arguments).await;
            assert!(is_fine, "{output}");
        }
        let dockerfile =
            "FROM scratch\nARG TARGETARCH\nCOPY $TARGETARCH /program\nRUN [\"/program\"]\nCMD [\"/program\"]\n";
        project.write("Dockerfile", dockerfile);
        let both = ["build", "--platform", "linux/amd64,linux/386"];
        docker(&served, &project, &[&both[..], &["-t", &name, "--push", "."]].concat()).await;
        assert_eq!(architectures(&raw(&served, &project, &format!("docker://{name}")).await), ["amd64", "386"]);
        assert_eq!(served.get(&format!("/images/{name}/json")).await["Architecture"], "amd64", "that of the host");
        docker(&served, &project, &[&both[..], &["-o", "type=oci,dest=both.tar", "."]].concat()).await;
        assert_eq!(architectures(&raw(&served, &project, "oci-archive:both.tar").await), ["amd64", "386"]);
        docker(&served, &project, &[&both[..], &["-o", "out", "."]].concat()).await;
        let made = |directory: &str| std::fs::read_to_string(project.directory.join(directory).join("made")).unwrap();
        assert_eq!((made("out/linux_amd64"), made("out/linux_386")), ("amd64\n".to_owned(), "386\n".to_owned()));
        // A base image for another platform.
        project.write(
            "Dockerfile",
            &format!("FROM --platform=linux/386 {name} AS other\nFROM {name}\nCOPY --from=other /made /other\n"),
        );
        docker(&served, &project, &["build", "-o", "mixed", "."]).await;
        let mixed = |name: &str| std::fs::read_to_string(project.directory.join("mixed").join(name)).unwrap();
        assert_eq!((mixed("made"), mixed("other")), ("amd64\n".to_owned(), "386\n".to_owned()));
        // Copying files needs no emulator, but running programs does.
        project.write("Dockerfile", "FROM scratch\nCOPY amd64 /\n");
        docker(&served, &project, &["build", "--platform", "linux/s390x", "-t", "foreign", "."]).await;
        assert_eq!(served.get("/images/foreign/json").await["Architecture"], "s390x");
        project.write("Dockerfile", dockerfile);
        let program = stack_testenv::tool("new/docker");
        let (is_fine, output) =
            run(&served, &project.directory, &program, &["build", "--platform", "linux/pdp11", "."]).await;
        assert!(!is_fine, "{output}");
        std::fs::copy(project.directory.join("amd64"), project.directory.join("s390x")).unwrap();
        let (is_fine, output) =
            run(&served, &project.directory, &program, &["build", "--platform", "linux/s390x", "."]).await;
        assert!(!is_fine && output.contains("qemu-user-static") && output.contains("linux/s390x"), "{output}");
    });
}

/// Lists the files of the result as packages.
const SCANNER: &str = "FROM box:1\nCOPY --chmod=755 <<\"END\" /bin/scan\n#!/bin/sh\ncd $BUILDKIT_SCAN_SOURCE\n\
    for name in *; do packages=\"$packages,{\\\"name\\\":\\\"$name\\\"}\"; done\n\
    echo \"{\\\"spdxVersion\\\":\\\"SPDX-2.3\\\",\\\"packages\\\":[${packages#,}]}\" >$BUILDKIT_SCAN_DESTINATION/sbom.spdx.json\n\
    END\nENTRYPOINT [\"/bin/scan\"]\n";

#[test]
fn attestations_are_attached_to_images() {
    served("build-statements", async |served| {
        loopback_up();
        import_box(&served).await;
        let registry = Registry::start().expect("a registry");
        let name = format!("{}/stated:1", registry.address());
        let project = Project::new(&served, "statements", &[("Dockerfile", SCANNER)]);
        docker(&served, &project, &["build", "-t", "scanner:1", "."]).await;
        project.write("Dockerfile", "FROM box:1 AS base\nFROM scratch\nARG WORD\nCOPY --from=base /bin/true /only\n");
        let expected = ["build", "--sbom=generator=scanner:1", "--provenance=mode=max", "--build-arg", "WORD=told"];
        docker(&served, &project, &[&expected[..], &["-t", &name, "--push", "."]].concat()).await;
        let inspect = async |format: &str| -> Value {
            let arguments = ["buildx", "imagetools", "inspect", &name, "--format", format];
            let output = docker(&served, &project, &arguments).await;
            serde_json::from_str(&output).unwrap_or_else(|error| panic!("{error}: {output}"))
        };
        let provenance = inspect("{{json .Provenance}}").await;
        let facts = &provenance["SLSA"];
        assert_eq!(facts["invocation"]["parameters"]["args"]["build-arg:WORD"], "told", "{provenance}");
        let material = facts["materials"][0]["uri"].as_str().unwrap();
        assert!(material.starts_with("pkg:docker/box@1?platform=linux%2F"), "{material}");
        let packages = inspect("{{json .SBOM}}").await;
        assert_eq!(packages["SPDX"]["packages"][0]["name"], "only", "{packages}");
        docker(&served, &project, &[&expected[..], &["-o", "out", "."]].concat()).await;
        let read = |name: &str| std::fs::read(project.directory.join("out").join(name)).unwrap();
        let statement: Value = serde_json::from_slice(&read("provenance.json")).unwrap();
        assert_eq!(statement["predicateType"], "https://slsa.dev/provenance/v0.2");
        assert!(!read("only").is_empty() && !read("sbom.spdx.json").is_empty());
        // No attestation is added unless requested, so the image remains a single manifest.
        docker(&served, &project, &["build", "-t", &name, "--push", "."]).await;
        assert!(raw(&served, &project, &format!("docker://{name}")).await["manifests"].is_null());
    });
}
