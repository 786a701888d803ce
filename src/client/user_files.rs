//! Finds and reads files in the user's home directory.

use std::env;
use std::error::Error;
use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{self, Path, PathBuf};

use crate::base::text_encoding;

/// A larger file is refused.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Returns the directory in `variable`, or else `default` in the home directory.
pub(crate) fn directory_from_env_or_home(variable: &str, default: &str) -> Result<PathBuf, Box<dyn Error>> {
    let named = env::var_os(variable).filter(|path| !path.is_empty()).map(PathBuf::from);
    let directory = named.or_else(|| env::home_dir().map(|home| home.join(default)));
    Ok(directory.ok_or_else(|| format!("cannot find the home directory; set HOME or {variable}"))?)
}

/// Reads a text file, or returns `None` if it is missing. The text keeps its line endings and whitespace.
pub(crate) fn read_text(path: &Path) -> io::Result<Option<String>> {
    let bytes = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => text_encoding::read_limited(opened?, FILE_BYTES_MAX)?,
    };
    Ok(Some(text_encoding::decode_verbatim(&bytes)?.into_owned()))
}

/// Creates a directory and its missing parents, which only the user can read.
pub(crate) fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Returns a path as absolute text, for a command line or a service file.
pub(crate) fn absolute_path_string(path: &Path) -> io::Result<String> {
    let text = path::absolute(path)?.into_os_string().into_string();
    text.map_err(|path| io::Error::other(format!("the path {} is not UTF-8", path.display())))
}

/// Returns an absolute path as one word of a shell command.
pub(crate) fn shell_quote_path(path: &Path) -> io::Result<String> {
    absolute_path_string(path).map(|text| shell_quote(&text))
}

pub(crate) fn shell_quote(word: &str) -> String {
    if !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte)) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

pub(crate) fn shell_join(words: &[String]) -> String {
    words.iter().map(|word| shell_quote(word)).collect::<Vec<_>>().join(" ")
}
