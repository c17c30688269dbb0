//! The files that every build starts with, and their edits.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;

use crate::archive::{self, Entry};

const FILES: &str = "mkdir -p dir/sub dir/empty ../extra
for file in a.txt b.txt run.sh 'with space' .hidden dir/c.txt dir/d.log dir/sub/e.txt ../extra/x ../secret; do
    echo \"$file\" >\"$file\"
done
chmod 755 run.sh; chmod 600 b.txt; chown 7:8 dir/c.txt
ln -s a.txt link; ln -s dir dirlink; ln -s ../a.txt dir/up; ln -s /nowhere dir/dangling";

/// Creates the context and, next to it, the named context `extra` and the file `secret`.
pub fn create(context: &Path) -> io::Result<()> {
    fs::create_dir_all(context)?;
    let archive = |name| {
        archive::write(&[
            ("packed", 0o750, 5, Entry::Directory),
            (name, 0o4755, 6, Entry::File(b"packed\n")),
            ("packed/link", 0o777, 0, Entry::Symlink("one")),
        ])
    };
    fs::write(context.join("one.tar"), archive("packed/one")?)?;
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&archive("implied/two")?)?;
    fs::write(context.join("two.tar.gz"), gzip.finish()?)?;
    edit(context, FILES)
}

pub fn edit(context: &Path, command: &str) -> io::Result<()> {
    // Ignore the exit status: an earlier edit may have removed the file, which affects both daemons equally.
    Command::new("sh").arg("-c").arg(format!("umask 022; {command}")).current_dir(context).output().map(drop)
}
