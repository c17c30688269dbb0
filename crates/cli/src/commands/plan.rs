//! `stack plan`: the preview of a deploy.

use stack_api::bodies::DeployRequest;
use stack_api::routes;
use stack_api::shipping::Upload;
use stack_api::views::{PlanAction, PlanView};
use stack_stackfile::{Build, NamedSource};

use crate::arguments::PlanArguments;
use crate::commands::deploy::{ask, warn_about_images};
use crate::commands::shipping::Mounts;
use crate::commands::{build, differences, nesting};
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::{SLOW, Session, Timeouts};
use crate::stack_files;

/// For directories with more entries than this, text output lists only the top level.
const MAX_LISTED_ENTRIES: usize = 50;

pub async fn plan(session: &Session, arguments: PlanArguments) -> Result<ExitCode, Failure> {
    let mut asked = stack_files::read(&arguments.files)?;
    let mut request = DeployRequest { prune: arguments.prune, ..asked.request };
    let (name, client) = (request.spec.name.clone(), session.client()?);
    let built = build::for_plan(&client, &mut request.spec, &asked.builds).await?;
    let unnested = nesting::join(&client, &mut request.spec, &mut asked.mounted_paths).await?;
    let mounts = Mounts::preview(&client, &request.spec, asked.mounted_paths).await?;
    let mut uploads = mounts.plan(&mut request.spec);
    uploads.extend(other_uploads(&request, asked.builds.iter().filter(|build| built.contains_key(&build.service))));
    let mut plan: PlanView = ask(&client, routes::PLAN, request, Timeouts::new(SLOW)).await?;
    build::show_in_plan(&mut plan, &built);
    plan.uploads = uploads;
    plan.data_warnings.extend(unnested.into_iter().chain(mounts.warnings()));
    warn_about_images(&plan.images);
    if arguments.format == Format::Json {
        output::json(&plan)?;
    } else {
        for line in plan_lines(name.as_str(), &plan) {
            output::data(&line);
        }
        for warning in &plan.data_warnings {
            output::data(&format!("DATA WARNING: {warning}"));
        }
    }
    Ok(if plan.changed && arguments.exit_code { ExitCode::WouldChange } else { ExitCode::Done })
}

/// Formats a plan as human-readable lines.
fn plan_lines(stack: &str, plan: &PlanView) -> Vec<String> {
    if !plan.changed {
        return vec![format!("stack {stack}: no change")];
    }
    let mut lines = vec![match plan.revision {
        0 => format!("stack {stack}: new"),
        revision => format!("stack {stack}: changes revision {revision}"),
    }];
    for service in &plan.services {
        let (sign, word) = match service.action {
            PlanAction::Create => ('+', "create"),
            PlanAction::Replace => ('~', "replace the tasks of"),
            PlanAction::Update => ('~', "update"),
            PlanAction::Remove => ('-', "remove"),
            PlanAction::Keep => (' ', "keep"),
        };
        lines.push(format!("{sign} {word} {}", service.key.service));
        if plan.builds.iter().any(|name| name == service.key.service.as_str()) {
            lines.push("    build its image".to_owned());
        }
        lines.extend(service.differences.iter().flat_map(differences::lines));
        for start in &service.starts {
            lines.push(format!("    start {start}"));
        }
        for stop in &service.stops {
            lines.push(format!("    stop {stop}"));
        }
        match service.replaces {
            0 => {}
            1 => lines.push("    1 task would be replaced".to_owned()),
            count => lines.push(format!("    {count} tasks would be replaced, one after another")),
        }
        lines.extend(service.notes.iter().map(|note| format!("    {note}")));
        if let Some(unplaced) = &service.unplaced {
            lines.push(format!("    {} would stay pending: {}", unplaced.count, unplaced.reason));
        }
    }
    lines.extend(upload_lines(&plan.uploads));
    lines
}

/// Pure. The secrets, configs and build contexts that a deploy sends. The size of a secret is not shown.
fn other_uploads<'a>(request: &DeployRequest, builds: impl Iterator<Item = &'a Build>) -> Vec<Upload> {
    let upload = |kind: &str, source: &String, bytes| Upload {
        kind: kind.to_owned(),
        source: source.clone(),
        bytes,
        files: Vec::new(),
        stored: false,
    };
    let configs = request.contents.configs.iter();
    let mut uploads: Vec<_> =
        configs.map(|(key, content)| upload("config", key, Some(content.0.len() as u64))).collect();
    uploads.extend(request.contents.secrets.keys().map(|key| upload("secret", key, None)));
    for build in builds {
        let named = build.contexts.values().filter_map(|source| match source {
            NamedSource::Directory(path) => Some(path),
            NamedSource::Service(_) | NamedSource::Image(_) => None,
        });
        uploads.extend(std::iter::once(&build.context).chain(named).map(|path| upload("build context", path, None)));
        uploads.extend(build.secrets.keys().map(|key| upload("secret", key, None)));
    }
    uploads
}

/// Pure.
fn upload_lines(uploads: &[Upload]) -> Vec<String> {
    let mut lines: Vec<String> = uploads.first().map(|_| "from this machine:".to_owned()).into_iter().collect();
    for Upload { kind, source, bytes, files, stored } in uploads {
        let size = bytes.map(|bytes| format!(" ({})", output::bytes(bytes))).unwrap_or_default();
        if *stored {
            lines.push(format!("  {kind} {source}{size}: unchanged"));
            continue;
        }
        lines.push(format!("  {kind} {source}{size}"));
        let is_listed = |path: &&String| files.len() <= MAX_LISTED_ENTRIES || !path.trim_end_matches('/').contains('/');
        let listed: Vec<&String> = files.iter().filter(is_listed).collect();
        lines.extend(listed.iter().map(|path| format!("    {}", path.escape_debug())));
        if listed.len() < files.len() {
            lines.push(format!("    and {} nested entries; `--format json` lists them", files.len() - listed.len()));
        }
    }
    lines
}
