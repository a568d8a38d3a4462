//! Prepares a server's files in a hidden directory, and moves them into place together.
//!
//! The *commit* moves the entries one by one, and `cloud.toml` last. So a `cloud.toml` in the hidden directory means
//! that no commit has finished. An entry that is missing beside it was moved by an interrupted commit, and is moved
//! back. That happens at once after an error, or in the next run after a power cut.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown, lchown};
use std::path::{Path, PathBuf};

use super::{BUNDLE_FILE, CONFIG_FILE, OPERATORS_FILE, SERVICE_DIR, cloud_toml};
use crate::credentials::server_files::{ADMIN_TOKEN, OFFLINE_DIR};
use crate::terminal::error::CliError;
use tidegate_common::sys::files;

pub const STAGING_DIR: &str = ".init";

/// The files and directories that the commit moves before `cloud.toml`.
const ENTRIES: [&str; 5] = [OFFLINE_DIR, SERVICE_DIR, OPERATORS_FILE, ADMIN_TOKEN, BUNDLE_FILE];

/// The directory of a server's configuration.
pub struct Place {
    pub dir: PathBuf,
    /// The account of the installed service. Elsewhere, everything belongs to the user who runs the command.
    service: Option<Account>,
}

#[derive(Clone, Copy)]
struct Account {
    user: u32,
    group: u32,
}

impl Place {
    /// Returns `given`, or else the directory of the service that is installed below `root`.
    pub fn of(given: Option<&Path>, root: &Path) -> Result<Self, CliError> {
        let installed = root.join("etc/tidegate");
        if let Some(dir) = given
            && std::path::absolute(dir).is_ok_and(|absolute| absolute != installed)
        {
            return Ok(Self { dir: dir.to_owned(), service: None });
        }
        // The installer and the package give `tls` to the service's user, so its owner is the service's account.
        match fs::symlink_metadata(installed.join("tls")) {
            Ok(tls) => Ok(Self { dir: installed, service: Some(Account { user: tls.uid(), group: tls.gid() }) }),
            Err(e) if e.kind() == io::ErrorKind::NotFound && given.is_some() => {
                Ok(Self { dir: installed, service: None })
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => Err(CliError::usage(
                "the service is not installed; run `install.sh --role cloud` first, or pass a directory with --dir",
            )),
            Err(e) => Err(CliError::usage(format!(
                "cannot use {}: {e}; run this command with sudo, or pass another directory with --dir",
                installed.display()
            ))),
        }
    }

    pub fn is_installed(&self) -> bool {
        self.service.is_some()
    }

    pub fn has_running_systemd(&self) -> bool {
        self.is_installed() && Path::new("/run/systemd/system").is_dir()
    }

    /// Lets the service read a restored file. It also writes in subdirectories, such as that of its certificate.
    pub fn give_to_service(&self, file: &Path) -> io::Result<()> {
        let subdirs = || file.ancestors().skip(1).take_while(|dir| *dir != self.dir);
        subdirs().try_for_each(|dir| fs::set_permissions(dir, Permissions::from_mode(0o750)))?;
        let Some(Account { user, group }) = self.service else { return Ok(()) };
        subdirs().try_for_each(|dir| lchown(dir, Some(user), Some(group)))?;
        let is_for_group = subdirs().next().is_none() && fs::symlink_metadata(file)?.mode() & 0o040 != 0;
        lchown(file, if is_for_group { None } else { Some(user) }, Some(group))
    }

    /// Creates a directory for the service's data, unless it exists.
    pub fn create_service_dir(&self, dir: &Path) -> io::Result<()> {
        if dir.is_dir() {
            return Ok(());
        }
        files::create_data_dir(dir)?;
        self.service.map_or(Ok(()), |Account { user, group }| lchown(dir, Some(user), Some(group)))
    }
}

/// The hidden directory. Dropping it without a commit removes everything that was prepared.
pub struct Staging<'p> {
    place: &'p Place,
    dir: PathBuf,
    /// Keeps a second `tidegate init` out of the directory.
    _lock: File,
}

impl<'p> Staging<'p> {
    /// Creates the hidden directory with its subdirectories. Fails if the commit would overwrite anything.
    pub fn start(place: &'p Place) -> Result<Self, CliError> {
        let failed = |e: io::Error| CliError::cannot_write(&place.dir, &e);
        let lock = files::create_data_dir(&place.dir).and_then(|()| files::lock_dir(&place.dir)).map_err(failed)?;
        let staging = Self { place, dir: place.dir.join(STAGING_DIR), _lock: lock };
        // Clean up after an earlier run that was interrupted.
        staging.discard().map_err(failed)?;
        // Only the installer's unchanged `cloud.toml` may be replaced.
        let is_example = |file: &Path| fs::read_to_string(file).is_ok_and(|text| cloud_toml::is_example(&text));
        let mut paths = [CONFIG_FILE].into_iter().chain(ENTRIES).map(|name| place.dir.join(name));
        if let Some(path) = paths.find(|path| path.symlink_metadata().is_ok() && !is_example(path)) {
            return Err(CliError::usage(format!(
                "{} already exists, and nothing is overwritten; keep using that server, or pass another directory with \
                 --dir",
                path.display()
            )));
        }
        staging.create_dirs().map_err(failed)?;
        Ok(staging)
    }

    /// Creates the directories with their final owners, because new files get the owner of their directory.
    fn create_dirs(&self) -> io::Result<()> {
        let service_dir = self.dir.join(SERVICE_DIR);
        for dir in [&self.dir, &service_dir, &self.dir.join(OFFLINE_DIR)] {
            DirBuilder::new().mode(0o700).create(dir)?;
        }
        fs::set_permissions(&service_dir, Permissions::from_mode(0o750))?;
        if let Some(Account { user, group }) = self.place.service {
            chown(&service_dir, Some(user), Some(group))?;
            chown(&self.dir, None, Some(group))?;
        }
        Ok(())
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn commit(self) -> Result<(), CliError> {
        self.move_into_place().map_err(|e| CliError::cannot_write(&self.place.dir, &e))
    }

    fn move_into_place(&self) -> io::Result<()> {
        let from = &self.dir;
        let to = &self.place.dir;
        if !self.place.is_installed() {
            files::create_data_dir(&to.join("data"))?;
        }
        files::sync_dir(&from.join(OFFLINE_DIR))?;
        files::sync_dir(&from.join(SERVICE_DIR))?;
        for name in ENTRIES {
            fs::rename(from.join(name), to.join(name))?;
        }
        files::sync_dir(to)?;
        fs::rename(from.join(CONFIG_FILE), to.join(CONFIG_FILE))?;
        files::sync_dir(to)
    }

    /// Takes back the entries of an unfinished commit, and deletes the hidden directory.
    fn discard(&self) -> io::Result<()> {
        // Ignore a hidden directory that another user has made. It could fake an unfinished commit, and so make this
        // command delete the keys of a finished server.
        let belongs_to_user =
            |found: fs::Metadata| found.is_dir() && found.uid() == rustix::process::geteuid().as_raw();
        if !self.dir.symlink_metadata().is_ok_and(belongs_to_user) {
            return Ok(());
        }
        if self.dir.join(CONFIG_FILE).exists() {
            for name in ENTRIES {
                let moved = self.place.dir.join(name);
                let staged = self.dir.join(name);
                if moved.exists() && !staged.exists() {
                    fs::rename(moved, staged)?;
                }
            }
            fs::remove_file(self.dir.join(CONFIG_FILE))?;
        }
        fs::remove_dir_all(&self.dir)
    }
}

impl Drop for Staging<'_> {
    fn drop(&mut self) {
        // The next run tries again.
        let _ = self.discard();
    }
}
