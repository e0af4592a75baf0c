//! The `manual` command: writes man pages and shell completions.

use std::io;
use std::path::Path;

use clap::CommandFactory as _;
use clap_complete::Shell;

use crate::cli::args::{Cli, ManualArgs};
use crate::error::{Error, Result};
use crate::output::outln;

const NAME: &str = "outbox-tailer";

/// The completion directory of each shell, relative to a directory that is laid out like
/// `/usr/share`.
const COMPLETION_DIRECTORIES: [(Shell, &str); 3] = [
    (Shell::Bash, "bash-completion/completions"),
    (Shell::Zsh, "zsh/site-functions"),
    (Shell::Fish, "fish/vendor_completions.d"),
];

/// Writes the man pages and completions, overwriting those of an older version.
pub(crate) fn manual(args: &ManualArgs) -> Result<()> {
    let directory = &args.directory;
    write(directory).map_err(|e| {
        Error::usage(format!(
            "could not write to directory {}",
            directory.display()
        ))
        .with_source(e)
    })?;
    outln!(
        "wrote man pages and completions for bash, zsh and fish to {}",
        directory.display()
    );
    Ok(())
}

fn write(directory: &Path) -> io::Result<()> {
    let create_subdirectory = |relative: &str| {
        let place = directory.join(relative);
        std::fs::create_dir_all(&place).map(|()| place)
    };
    clap_mangen::generate_to(Cli::command(), create_subdirectory("man/man1")?)?;
    for (shell, place) in COMPLETION_DIRECTORIES {
        clap_complete::generate_to(
            shell,
            &mut Cli::command(),
            NAME,
            create_subdirectory(place)?,
        )?;
    }
    Ok(())
}
