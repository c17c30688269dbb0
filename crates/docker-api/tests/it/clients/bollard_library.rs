//! The Rust client bollard. It sends no version, and expects the newest documents.

use bollard::container::LogOutput;
use bollard::exec::StartExecResults;
use bollard::models::{ContainerCreateBody, ExecConfig, HostConfig, VolumeCreateRequest};
use bollard::query_parameters::{
    DataUsageOptionsBuilder, EventsOptionsBuilder, LogsOptionsBuilder, RemoveContainerOptionsBuilder,
    StatsOptionsBuilder,
};
use bollard::{API_DEFAULT_VERSION, Docker};
use futures::{StreamExt as _, TryStreamExt as _};

use crate::clients::served::served;

fn words(all: &[&str]) -> Option<Vec<String>> {
    Some(all.iter().map(|word| (*word).to_owned()).collect())
}

#[test]
fn bollard_works() {
    served("docker-api-bollard", async |served| {
        let docker = Docker::connect_with_unix(served.socket.to_str().unwrap(), 120, API_DEFAULT_VERSION).unwrap();
        assert_eq!(docker.info().await.unwrap().images, Some(1));
        let volume = VolumeCreateRequest { name: Some("data".to_owned()), ..VolumeCreateRequest::default() };
        docker.create_volume(volume).await.unwrap();
        let body = ContainerCreateBody {
            image: Some("made:1".to_owned()),
            cmd: words(&["sh", "-c", "echo hello; sleep 600"]),
            host_config: Some(HostConfig { binds: words(&["data:/data"]), ..HostConfig::default() }),
            ..ContainerCreateBody::default()
        };
        let id = docker.create_container(None, body).await.unwrap().id;
        docker.start_container(&id, None).await.unwrap();
        let mut logs = docker.logs(&id, Some(LogsOptionsBuilder::new().stdout(true).follow(true).build()));
        assert_eq!(logs.next().await.unwrap().unwrap(), LogOutput::StdOut { message: "hello\n".into() });

        let exec = ExecConfig { cmd: words(&["seq", "2"]), attach_stdout: Some(true), ..ExecConfig::default() };
        let exec = docker.create_exec(&id, exec).await.unwrap().id;
        let StartExecResults::Attached { output, .. } = docker.start_exec(&exec, None).await.unwrap() else { panic!() };
        assert_eq!(output.map_ok(|part| part.to_string()).try_collect::<String>().await.unwrap(), "1\n2\n");

        let mut stats = docker.stats(&id, Some(StatsOptionsBuilder::new().stream(false).one_shot(true).build()));
        assert_eq!(stats.next().await.unwrap().unwrap().os_type.as_deref(), Some("linux"));
        let usage = docker.df(Some(DataUsageOptionsBuilder::new().verbose(true).build())).await.unwrap();
        let volumes = usage.volume_usage.unwrap();
        assert_eq!((volumes.active_count, volumes.items.unwrap().len()), (Some(1), 1));
        assert_eq!(docker.df(None).await.unwrap().image_usage.unwrap().total_count, Some(1));
        assert!(docker.inspect_network("bridge", None).await.unwrap().status.is_some());
        assert_eq!(docker.list_containers(None).await.unwrap().len(), 1);

        docker.remove_container(&id, Some(RemoveContainerOptionsBuilder::new().force(true).build())).await.unwrap();
        let events = docker.events(Some(EventsOptionsBuilder::new().since("1").until("0s").build()));
        let actions: Vec<_> = events.map_ok(|event| event.action.unwrap()).try_collect().await.unwrap();
        assert!(actions.contains(&"destroy".to_owned()), "{actions:?}");
    });
}
