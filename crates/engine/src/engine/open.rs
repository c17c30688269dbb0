//! Opens an engine: directories, kernel features, existing containers.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

use super::{ContainersConfig, Engine, EngineConfig, Inner};
use crate::apparmor::AppArmor;
use crate::cgroup;
use crate::container::{Confining, ImageRoots, Launcher, Networking, OpenError, Records, Roots, ShimProgram};
use crate::events::Events;
use crate::metrics::Metrics;
use crate::selinux::{RelabelError, Selinux, relabel};
use crate::volume::Volumes;
use stack_images::ImageStore;
use stack_images::snapshot::Snapshots;
use stack_network::Networks;
use stack_network::dns::{Directory, NameServers, NameServersConfig};
use stack_network::overlay::{Overlay, OverlayConfig};

impl Engine {
    /// Opens the state under `config.containers.root` and adopts running containers. Only one process may have it open.
    pub async fn open(config: EngineConfig) -> Result<Self, OpenError> {
        let root = &config.containers.root;
        make_directory(root, 0o711)?;
        let images = ImageStore::open_with(&root.join("images"), config.registry, config.layers)
            .map_err(|error| OpenError::Images(Box::new(error)))?;
        let snapshots = Snapshots::open(&root.join("snapshots")).map_err(|error| OpenError::Images(Box::new(error)))?;
        let networks = Networks::open(&root.join("networks"), config.network).await?;
        let roots = Arc::new(ImageRoots { images: images.clone(), snapshots });
        Self::open_with(config.containers, images, roots, Arc::new(networks)).await
    }

    /// Opens the containers under `config.root` with these images and networks, and adopts running ones.
    ///
    /// # Errors
    /// Fails if a directory, the shim binary or the cgroups are unavailable.
    pub async fn open_with(
        config: ContainersConfig,
        images: ImageStore,
        roots: Arc<dyn Roots>,
        networks: Arc<Networks>,
    ) -> Result<Self, OpenError> {
        for directory in [&config.root, &config.run] {
            make_directory(directory, 0o711)?;
        }
        let run = config.run.join("containers");
        make_directory(&run, 0o700)?;
        let program = ShimProgram::load(&config.shim)
            .map_err(|source| OpenError::ShimProgram { path: config.shim.clone(), source })?;
        let volumes_root = config.root.join("volumes");
        let volumes = Volumes::open(&volumes_root)
            .map_err(|source| OpenError::Directory { path: volumes_root.clone(), source })?;
        let records = Records::open(config.root.join("containers"))?;
        let hierarchies = Arc::new(cgroup::detect(&config.cgroup_parent)?);
        let overlay = Arc::new(Overlay::open(OverlayConfig::default())?.beside(Arc::clone(&networks)));
        let names = Arc::new(NameServers::new(NameServersConfig::default(), Arc::new(Directory::new())));
        let events = Events::default();
        images.set_listener(Arc::new(events.clone()));
        networks.set_listener(Arc::new(events.clone()));
        volumes.set_listener(events.clone());
        networks.publish_in(Arc::clone(names.directory()));
        let mut loaded = records.load()?;
        loaded.warnings.extend(volumes.unreadable().map(|error| stack_faults::full_text(&error)));
        if loaded.records.iter().any(|record| record.config.storage_size.is_some())
            && let Err(error) = roots.check_size_limit()
        {
            loaded.warnings.push(format!("container size limits are not enforced: {error}"));
        }
        let filters = config.root.join("seccomp");
        crate::seccomp::sweep(&filters).map_err(|source| OpenError::Directory { path: filters.clone(), source })?;
        let apparmor = stack_spawn::spawn_blocking(AppArmor::open)
            .await
            .map_err(|error| OpenError::Directory { path: filters.clone(), source: io::Error::other(error) })?;
        let mode = config.selinux;
        let selinux = stack_spawn::spawn_blocking(move || Selinux::open(mode))
            .await
            .map_err(|error| OpenError::Directory { path: filters.clone(), source: io::Error::other(error) })??;
        if let Some(label) = selinux.layers_label() {
            images.set_layers_label(label);
        }
        if let Err(error) = label_layers(&selinux, images.layer_directories()).await {
            let reason = stack_faults::full_text(&error);
            loaded.warnings.push(format!("programs in images may fail to run while SELinux is enforcing: {reason}"));
        }
        let users_error = crate::container::try_user_namespace(&program, &config.root, config.users.ids).await.err();
        if let Some(reason) = users_error.as_ref().filter(|_| config.users.by_default) {
            loaded.warnings.push(format!(
                "this host does not support user namespaces for containers, so they only start with \
                 `--userns=host`: {reason}"
            ));
        }
        let users = config.users;
        let launcher = Launcher {
            program,
            hierarchies,
            networking: Networking { networks, overlay, access: Arc::default(), names },
            confining: Confining { apparmor, selinux, filters, users, users_error },
            cdi_directories: config.cdi_directories.clone().into(),
            volumes,
            records,
            run,
            runtimes: config.runtimes,
        };
        let inner = Inner {
            launcher,
            images,
            roots,
            containers: Mutex::default(),
            execs: Mutex::new(BTreeMap::new()),
            events,
            metrics: Metrics::new(),
            warnings: Mutex::new(loaded.warnings),
            ending: AtomicBool::new(false),
        };
        let engine = Self { inner: Arc::new(inner) };
        engine.supervisor().clear_unfinished(loaded.unfinished).await;
        let damaged = engine.supervisor().end_damaged(loaded.damaged).await;
        engine.inner.warnings.lock().extend(damaged);
        engine.supervisor().adopt(loaded.records, config.shim_timeout).await?;
        Ok(engine)
    }
}

/// Labels the image layers for SELinux, once. Layers unpacked later inherit their directory's label.
async fn label_layers(selinux: &Selinux, places: [PathBuf; 2]) -> Result<(), RelabelError> {
    let Some(label) = selinux.layers_label() else { return Ok(()) };
    let work = move || places.iter().try_for_each(|place| relabel(place, &label, false));
    // The task only fails by panicking.
    stack_spawn::spawn_blocking(work).await.unwrap_or(Ok(()))
}

fn make_directory(path: &Path, mode: u32) -> Result<(), OpenError> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(path)
        .map_err(|source| OpenError::Directory { path: path.to_owned(), source })
}
