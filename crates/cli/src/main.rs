//! `stack`: the client. Data goes to standard output, other text to standard error. Exit codes are documented.

mod aliases;
mod arguments;
mod build_files;
mod commands;
mod context;
mod dev;
mod failure;
mod help;
mod lookup;
mod origin;
mod output;
mod progress;
mod prompt;
mod release_files;
mod remote;
mod request;
mod ssh_agents;
mod stack_files;
mod temporary;

use clap::{CommandFactory, FromArgMatches};

use arguments::{Arguments, Command};
use failure::{ExitCode, Failure};
use request::Session;
use stack_model::FileKind;

fn main() -> std::process::ExitCode {
    stack_program::use_builtin_nss();
    let parsed = help::command().try_get_matches().and_then(|matches| Arguments::from_arg_matches(&matches));
    let arguments = match parsed {
        Ok(arguments) => arguments,
        Err(error) if help::lacks_command(&error) => {
            output::progress(help::command().render_help().to_string().trim_end());
            return std::process::ExitCode::from(ExitCode::Usage as u8);
        }
        Err(error) => {
            let words: Vec<String> = std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
            let Some(failure) = aliases::failure(&error, &words, &Arguments::command()) else { error.exit() };
            output::failure(&failure);
            return std::process::ExitCode::from(failure.code as u8);
        }
    };
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            output::failure(&Failure::new(ExitCode::Failed, format!("cannot start: {error}")));
            return std::process::ExitCode::from(ExitCode::Failed as u8);
        }
    };
    let code = match runtime.block_on(run(arguments)) {
        Ok(code) => code,
        Err(failure) => {
            output::failure(&failure);
            failure.code
        }
    };
    std::process::ExitCode::from(code as u8)
}

async fn run(arguments: Arguments) -> Result<ExitCode, Failure> {
    let session = Session::new(arguments.context, arguments.socket);
    let outcome = execute(&session, arguments.command).await;
    session.learn();
    session.renew_certificate().await;
    outcome
}

async fn execute(session: &Session, command: Command) -> Result<ExitCode, Failure> {
    match command {
        Command::Cluster(command) => commands::cluster::run(session, command).await,
        Command::Node(command) => commands::node::run(session, command).await,
        Command::Deploy(arguments) => commands::deploy::deploy(session, arguments).await,
        Command::Build(arguments) => commands::build::build(session, arguments).await,
        Command::Plan(arguments) => commands::plan::plan(session, arguments).await,
        Command::Check(arguments) => commands::check::check(&arguments),
        Command::Config(arguments) => commands::config::config(session, &arguments).await,
        Command::Explain { code } => commands::check::explain(&code),
        Command::Schema => commands::check::schema(),
        Command::Status(arguments) => commands::status::run(session, &arguments).await,
        Command::Console(arguments) => commands::console::run(session, arguments).await,
        Command::Alert(command) => commands::alert::run(session, command).await,
        Command::Ls(arguments) => commands::list::stacks(session, arguments.format).await,
        Command::Services(arguments) => commands::list::services(session, arguments).await,
        Command::Ps(arguments) => commands::list::tasks(session, arguments).await,
        Command::Inspect { name } => commands::list::inspect(session, &name).await,
        Command::Task(command) => commands::tasks::run(session, command).await,
        Command::Change(command) => commands::changes::run(session, command).await,
        Command::Rollout(command) => commands::rollout::run(session, command).await,
        Command::Ingress(command) => commands::ingress::run(session, command).await,
        Command::Job(command) => commands::job::run(session, command).await,
        Command::Rm { stack, detach, timeout } => commands::deploy::remove(session, &stack, detach, timeout).await,
        Command::Builder(command) => commands::builder::builder(session, command).await,
        Command::Image(command) => commands::image::run(session, command).await,
        Command::Network(command) => commands::network::run(session, command).await,
        Command::Volume(command) => commands::volume::run(session, command).await,
        Command::Backup(command) => commands::backup::run(session, command).await,
        Command::Doctor { bundle: Some(file), .. } => commands::doctor::bundle(session, &file).await,
        Command::Doctor { list, bundle: None } => commands::doctor::run(session, &list).await,
        Command::Secret(command) => commands::files::run(session, FileKind::Secret, command).await,
        Command::Configs(command) => commands::files::run(session, FileKind::Config, command).await,
        Command::Registry(command) => commands::registry::run(session, command).await,
        Command::Context(command) => commands::context::run(session, command).await,
        Command::User(command) => commands::access::user(session, command).await,
        Command::Token(command) => commands::access::token(session, command).await,
        Command::Owner(command) => commands::access::owner(session, command).await,
        Command::Audit(arguments) => commands::access::audit(session, arguments).await,
        Command::Dev(command) => commands::dev::run(command).await,
        Command::Pages { directory } => commands::pages::write(&directory),
        Command::Demo { console } => commands::demo::run(console).await,
        Command::Version(arguments) => commands::version::run(session, arguments.format).await,
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "stack", &mut script);
            output::data(String::from_utf8_lossy(&script).trim_end());
            Ok(ExitCode::Done)
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn deploy_accepts_docker_syntax() {
        let files = |line: &str| {
            let words = ["stack", "deploy"].into_iter().chain(line.split(' '));
            let Command::Deploy(arguments) = Arguments::try_parse_from(words).expect("understood").command else {
                panic!("a deploy");
            };
            let (files, name) = arguments.files.meant();
            let files: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
            (files.join(" "), name.map(str::to_owned), arguments.detach)
        };
        let shop = Some("shop".to_owned());
        assert_eq!(files("-c a.yml shop"), ("a.yml".to_owned(), shop.clone(), false));
        let line = "--compose-file a.yml,b.yml --with-registry-auth --detach=true shop";
        assert_eq!(files(line), ("a.yml b.yml".to_owned(), shop.clone(), true));
        assert_eq!(files("-d -c a.yml"), ("a.yml".to_owned(), None, true));
        assert_eq!(files("a.yml b.yml"), ("a.yml b.yml".to_owned(), None, false));
        assert_eq!(files("a.yml -f b.yml --detach --name shop"), ("a.yml b.yml".to_owned(), shop, true));
    }
}
