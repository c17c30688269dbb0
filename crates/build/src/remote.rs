//! Remote build contexts: a Git repository, an archive, or a bare Dockerfile.

use std::fs::File;
use std::io::{Seek as _, Write as _};

use stack_images::compression::decoder;
use stack_images::tar_reader::TarReader;

use crate::Builder;
use crate::client::Client;
use crate::context::Context;
use crate::error::BuildError;
use crate::git::{self, Access};

/// The URL without credentials or query, for messages.
fn shown(url: &str) -> &str {
    let address = url.split(['?', '#']).next().unwrap_or_default();
    address.rsplit('@').next().unwrap_or_default()
}

impl Builder {
    /// Fetches a build context. A file that is not an archive is treated as the Dockerfile. `client` provides the SSH
    /// agent and token for Git repositories. `note` receives messages for the user.
    ///
    /// # Errors
    /// Fails if the server does not have the context or the archive is corrupt.
    pub async fn fetch(
        &self,
        url: &str,
        client: Option<&dyn Client>,
        note: impl FnOnce(String) + Send,
    ) -> Result<Context, BuildError> {
        let context = self.context(None).await?;
        let failed = |problem| BuildError::Client {
            problem: format!("cannot fetch the build context {}: {problem}", shown(url)),
        };
        if let Some(source) = stack_dockerfile::repository(url) {
            let source = source.map_err(failed)?;
            let access = Access::new(self.engine().images(), client, &self.known_hosts);
            let fetched = git::fetch(&access, &source, context.path()).await;
            note(access.notes());
            fetched.map_err(|error| failed(stack_faults::full_text(&error)))?;
            return Ok(context);
        }
        let path = context.path().join("Dockerfile");
        let mut file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&path)
            .map_err(BuildError::io("create a file"))?;
        let fetched = self.engine().images().fetch(url, &mut file).await;
        fetched.map_err(|error| failed(stack_faults::full_text(&error)))?;
        let look = move || {
            file.flush()?;
            file.rewind()?;
            let entry = decoder(&file).ok().and_then(|plain| TarReader::new(plain).next_entry().ok().flatten());
            file.rewind()?;
            Ok((file, entry.is_some()))
        };
        let looked = stack_spawn::spawn_blocking(look).await.map_err(|_| BuildError::Interrupted)?;
        let (file, is_archive) = looked.map_err(BuildError::io("read the build context"))?;
        if is_archive { self.receive(tokio::fs::File::from_std(file)).await } else { Ok(context) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_have_no_passwords() {
        assert_eq!(shown("https://user:secret@host/a.tar?token=x#y"), "host/a.tar");
        assert_eq!(shown("https://host/a.tar"), "https://host/a.tar");
    }
}
