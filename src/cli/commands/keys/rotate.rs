//! `tidegate keys rotate`: replaces or revokes one key, and keeps valid what only that key has signed.
//!
//! A new key is saved before a bundle names it, and gets its usual file name last. After an interruption, the next
//! run finds that key and reuses it.

use std::fs;
use std::path::{Path, PathBuf};

use super::signed_items::SignedItems;
use super::signer::{Signer, SignerArgs};
use crate::client::cloud::CloudArgs;
use crate::credentials::bundle::Changes;
use crate::credentials::key_file::{secret_key, write_new};
use crate::credentials::new_key::NewKey;
use crate::credentials::server_files::{ARTIFACT_KEY, OFFLINE_DIR, RELEASE_KEY, ROOT_KEYS};
use crate::installation::embedded;
use crate::terminal::error::CliError;
use crate::terminal::files::replace;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;
use tidegate_fleet::artifact::{KeyId, PublicKey, Role, SecretKey, TrustBundle};

pub(super) const AFTER: &str = "\
Run it on the server. It shows what it will sign, asks, and can be repeated after an interruption.

  artifact    signs the documents and device lists in use again, and keeps the models valid
  release     keeps the releases in use valid
  controller  the running server takes the new key
  root        needs the spare root key
  spare-root  needs the spare root key, and prints the new one once
  ca          also replaces the server's certificate and key
  KEY ID      any of these keys; for a revoked artifact key, it only signs again

  tidegate keys rotate artifact --key root-1.key --new-key anna-2.key
  tidegate keys rotate 0123456789abcdef --revoke-only

If the key was stolen, read the list, and leave out with --skip what you do not know. If you have workers, copy
bundle.json to them afterward.";

/// The rows of the bundle that a rotation changes, besides that of the key's role.
const REVOKED_ROW: &str = "revoked keys";
const KEPT_ROW: &str = "kept manifests";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// artifact, release, controller, root, spare-root, ca, or the ID of a key
    #[arg(value_name = "WHAT", value_parser = selector)]
    selector: Selector,
    /// File for the new artifact, release or root key; an existing key is used [default: the old one's place in
    /// offline-keys]
    #[arg(long, value_name = "FILE")]
    new_key: Option<PathBuf>,
    /// Only revoke an artifact or release key; gateways then reject all that it has signed
    #[arg(long, conflicts_with_all = ["new_key", "skip"])]
    revoke_only: bool,
    /// Leave out the item with this ID in the list; can be repeated
    #[arg(long, value_name = "ID")]
    skip: Vec<String>,
    #[command(flatten)]
    signer: SignerArgs,
}

#[derive(Clone, Copy, Debug)]
enum Subject {
    Role(Role),
    SpareRoot,
    Ca,
}

#[derive(Clone, Copy, Debug)]
enum Selector {
    Name(Subject),
    Id(KeyId),
}

#[derive(Debug, thiserror::Error)]
#[error("expected a role, or a key ID of 16 digits")]
struct SelectorError;

fn selector(text: &str) -> Result<Selector, SelectorError> {
    let subject = match text {
        "artifact" => Subject::Role(Role::Artifact),
        "release" => Subject::Role(Role::Release),
        "controller" => Subject::Role(Role::Controller),
        "root" => Subject::Role(Role::Root),
        "spare-root" => Subject::SpareRoot,
        "ca" => Subject::Ca,
        id => return KeyId::parse(id).map(Selector::Id).map_err(|_| SelectorError),
    };
    Ok(Selector::Name(subject))
}

/// The key that takes an old one's place.
struct Successor {
    key: SecretKey,
    file: PathBuf,
    /// The key, if `file` does not have it yet.
    unsaved: Option<NewKey>,
    /// The name that `file` gets when the rotation is complete.
    final_file: Option<PathBuf>,
}

struct Rotation<'a> {
    args: &'a Args,
    signer: Signer,
    /// The newest bundle when the command started.
    current: TrustBundle,
    config_file: PathBuf,
    clock: &'a Clock,
}

pub(super) fn run(args: &Args, clock: &Clock) -> Result<String, CliError> {
    let signer = Signer::open(&args.signer, clock)?;
    let config_file = embedded::cloud_config_file(args.signer.config.config.as_deref());
    let (Some(current), Some(config_file)) = (signer.previous.clone(), config_file) else {
        return Err(CliError::usage("there is no trust bundle; sign the first one with \"tidegate keys bundle\""));
    };
    let mut rotation = Rotation { args, signer, current, config_file, clock };
    let subject = match args.selector {
        Selector::Id(id) => subject_of(&rotation.current, id)?,
        Selector::Name(subject) => subject,
    };
    let signs_items = matches!(subject, Subject::Role(Role::Artifact | Role::Release));
    if !signs_items && (args.revoke_only || !args.skip.is_empty()) {
        return Err(CliError::usage("--revoke-only and --skip are only for artifact and release keys; leave them out"));
    }
    if !signs_items && args.new_key.is_some() && !matches!(subject, Subject::Role(Role::Root)) {
        return Err(CliError::usage("--new-key is only for artifact, release and root keys; leave it out"));
    }
    let text = match subject {
        Subject::Role(Role::Controller) => rotation.replace_controller_key(),
        Subject::Role(Role::Root) => rotation.replace_root(),
        Subject::Role(role) if args.revoke_only => rotation.revoke(role),
        Subject::Role(role) => rotation.replace_signing_key(role),
        Subject::SpareRoot => rotation.replace_spare_root(),
        Subject::Ca => rotation.replace_ca(),
    };
    Ok(text?.trim_end().to_owned())
}

/// Returns the role of a key. The bundle does not say what a revoked key was, so it never counts as a release key.
fn subject_of(bundle: &TrustBundle, id: KeyId) -> Result<Subject, CliError> {
    let lists = [
        (bundle.spare_roots(), Subject::SpareRoot),
        (&bundle.root_keys[..], Subject::Role(Role::Root)),
        (&bundle.controller_keys[..], Subject::Role(Role::Controller)),
        (&bundle.release_keys[..], Subject::Role(Role::Release)),
        (&bundle.artifact_keys[..], Subject::Role(Role::Artifact)),
        (&bundle.revoked[..], Subject::Role(Role::Artifact)),
    ];
    let found = lists.into_iter().find(|(keys, _)| keys.iter().any(|key| key.id() == id));
    let unknown = || CliError::usage(format!("the trust bundle does not have the key {id}; check the ID"));
    found.map(|(_, subject)| subject).ok_or_else(unknown)
}

fn keys_of(bundle: &TrustBundle, role: Role) -> &[PublicKey] {
    if role == Role::Release { &bundle.release_keys } else { &bundle.artifact_keys }
}

fn row_of(role: Role) -> &'static str {
    if role == Role::Release { "release keys" } else { "artifact keys" }
}

impl Rotation<'_> {
    fn replace_ca(&mut self) -> Result<String, CliError> {
        let new = self.signer.draft(&Changes::default())?;
        self.signer.confirm("This replaces the server's CA, certificate and key.\n", &[], &new)?;
        self.signer.save_with_new_ca(&new)
    }

    fn replace_controller_key(&mut self) -> Result<String, CliError> {
        let file = self.signer.config.control.controller_key.clone();
        let file = file.ok_or_else(|| {
            CliError::usage("control.controller_key is not set; run this where the control process runs")
        })?;
        let key = NewKey::generate()?;
        let new = self.signer.draft(&Changes { controller: Some(key.public().clone()), ..Changes::default() })?;
        let plan = "This replaces the controller key. The server then sends every gateway its assignment again. \
            A gateway that is ahead loses the documents, alert rules and configurations that this server lacks.\n";
        self.signer.confirm(plan, &["controller keys", REVOKED_ROW], &new)?;
        // The cloud reads this file when it finds the new bundle.
        replace(&file, key.pem().as_bytes(), 0o600)?;
        self.signer.save(&new)
    }

    fn replace_root(&mut self) -> Result<String, CliError> {
        let successor = self.successor(ROOT_KEYS[0], true)?;
        let new = self.draft_roots(0, &successor.key)?;
        self.signer.confirm(&successor.describe("root key"), &["root keys", REVOKED_ROW], &new)?;
        successor.save(Role::Root)?;
        // With its signature, new tokens name the new key.
        let key = successor.unsaved.as_ref().map_or_else(|| secret_key(&successor.file), NewKey::secret)?;
        self.signer.keys.push(key);
        let text = self.signer.save(&new)? + &successor.finish()?;
        let advice =
            "Replace the join tokens and logins from before: a thief of the old key can pose as the server to them.";
        Ok(text + advice)
    }

    fn replace_spare_root(&mut self) -> Result<String, CliError> {
        let key = NewKey::generate()?;
        let new = self.draft_roots(1, &key.secret()?)?;
        self.signer.confirm("This replaces the spare root key.\n", &["root keys", REVOKED_ROW], &new)?;
        key.print_as_spare_root()?;
        self.signer.keys.push(key.secret()?);
        let text = self.signer.save(&new)?;
        // Only a standalone has this file.
        let old = self.offline_file(ROOT_KEYS[1]);
        files::remove_if_exists(&old).map_err(|e| CliError::cannot_write(&old, &e))?;
        Ok(text + "The spare root key above is now valid, and the old one is not.")
    }

    /// Returns the next bundle, with `key` as the root at `place`.
    fn draft_roots(&self, place: usize, key: &SecretKey) -> Result<TrustBundle, CliError> {
        if !self.signer.keys.iter().any(|given| self.current.spare_roots().contains(given.public())) {
            return Err(CliError::usage("only the spare root key may change the root keys; pass it with --key FILE"));
        }
        let mut root_keys = self.current.root_keys.clone();
        self.check_unused(key.public(), &root_keys[place..=place])?;
        root_keys[place] = key.public().clone();
        self.signer.draft(&Changes { root_keys, ..Changes::default() })
    }

    fn revoke(&mut self, role: Role) -> Result<String, CliError> {
        let old = self.old_key(role, None)?;
        let old = old.ok_or_else(|| CliError::usage("the trust bundle has no such key; check the role"))?;
        if role == Role::Artifact && self.current.artifact_keys == std::slice::from_ref(&old) {
            return Err(CliError::usage("this is the only artifact key; rotate it instead"));
        }
        let new = self.signer.draft(&Changes { revoke: vec![old.id()], ..Changes::default() })?;
        let plan = format!("This revokes the key {}. Gateways then reject all that only it has signed.\n", old.id());
        self.signer.confirm(&plan, &[row_of(role), REVOKED_ROW], &new)?;
        self.signer.save(&new)
    }

    fn replace_signing_key(&mut self, role: Role) -> Result<String, CliError> {
        let name = if role == Role::Release { RELEASE_KEY } else { ARTIFACT_KEY };
        let kind = if role == Role::Release { "release key" } else { "artifact key" };
        let is_revoked = self.named_key().is_some_and(|key| self.current.revoked.contains(key));
        let successor = self.successor(name, !is_revoked)?;
        let public = successor.key.public();
        self.check_unused(public, keys_of(&self.current, role))?;
        let old = self.old_key(role, Some(public))?;
        let has_others = keys_of(&self.current, role).iter().any(|key| key != public && Some(key) != old.as_ref());
        if has_others && !is_revoked && self.args.new_key.is_none() {
            return Err(CliError::usage(format!("there are several {kind}s; name the new one's file with --new-key")));
        }
        let trusted = self.trusted_bundle(role, old.as_ref())?;
        let cloud = CloudArgs::new(None, Some(self.config_file.clone()), None).client()?;
        let mut items = SignedItems::fetch(&cloud, trusted, role, old.as_ref(), self.clock)?;
        items.skip(&self.args.skip)?;

        let revoke = old.iter().map(PublicKey::id).collect();
        let mut changes = Changes { revoke, kept_manifests: Some(items.kept_manifests()), ..Changes::default() };
        if role == Role::Release {
            changes.release_keys.push(public.clone());
        } else {
            changes.artifact_keys.push(public.clone());
        }
        let mut new = self.signer.draft(&changes)?;
        let mut plan = successor.describe(kind);
        if let Some(old) = &old {
            plan += &format!("This revokes the key {}.\n{}", old.id(), items.describe());
        }
        self.signer.confirm(&plan, &[row_of(role), REVOKED_ROW, KEPT_ROW], &new)?;

        successor.save(role)?;
        if items.needs_new_signatures() {
            // Gateways trust both keys until the cloud has everything with the new signature.
            let mut both = new.clone();
            if !is_revoked {
                both.revoked.retain(|key| Some(key) != old.as_ref());
                both.artifact_keys.extend(old.clone());
            }
            let both = self.signer.numbered(both, true);
            self.signer.save(&both)?;
            items.sign_again(&cloud, &successor.key, both.epoch)?;
            new = self.signer.numbered(new, false);
        }
        Ok(self.signer.save(&new)? + &successor.finish()?)
    }

    /// Returns the bundle against which old signatures are checked. It must have `old`.
    fn trusted_bundle(&self, role: Role, old: Option<&PublicKey>) -> Result<&TrustBundle, CliError> {
        let has_old = |bundle: &&TrustBundle| {
            old.is_none_or(|old| {
                keys_of(bundle, role).contains(old) || role == Role::Artifact && bundle.revoked.contains(old)
            })
        };
        self.signer.trusted.as_ref().filter(has_old).ok_or_else(|| {
            CliError::usage(
                "no bundle that the given root key has signed has the old key; check and sign the current one with \
                 \"tidegate keys bundle\"",
            )
        })
    }

    fn named_key(&self) -> Option<&PublicKey> {
        let Selector::Id(id) = self.args.selector else { return None };
        self.current.keys().chain(&self.current.revoked).find(|key| key.id() == id)
    }

    /// Returns the key to revoke, or `None` if `role` has no other than `successor`.
    fn old_key(&self, role: Role, successor: Option<&PublicKey>) -> Result<Option<PublicKey>, CliError> {
        if let Some(named) = self.named_key() {
            if Some(named) == successor {
                return Err(CliError::usage(format!("{} is the new key; name the old one", named.id())));
            }
            return Ok(Some(named.clone()));
        }
        let others: Vec<_> = keys_of(&self.current, role).iter().filter(|key| Some(*key) != successor).collect();
        if others.len() > 1 {
            let ids: Vec<_> = others.iter().map(|key| key.id().to_string()).collect();
            return Err(CliError::usage(format!("there are several {}: {}; name one", row_of(role), ids.join(", "))));
        }
        Ok(others.first().copied().cloned())
    }

    /// Fails if `key` is revoked, or has another place in the bundle than one of `allowed`.
    fn check_unused(&self, key: &PublicKey, allowed: &[PublicKey]) -> Result<(), CliError> {
        let is_used = self.current.keys().chain(&self.current.revoked).any(|known| known == key);
        if is_used && !allowed.contains(key) {
            let id = key.id();
            return Err(CliError::usage(format!(
                "the key {id} is revoked or has another role; pass another --new-key"
            )));
        }
        Ok(())
    }

    fn offline_file(&self, name: &str) -> PathBuf {
        self.config_file.with_file_name(OFFLINE_DIR).join(name)
    }

    /// Finds or generates the key that follows the one with the usual file name `name`. The old key keeps that
    /// name unless it `is_replaced`.
    fn successor(&self, name: &str, is_replaced: bool) -> Result<Successor, CliError> {
        let usual = self.offline_file(name);
        let pending = self.offline_file(&format!("{name}.new"));
        let (file, final_file) = match &self.args.new_key {
            Some(file) => (file.clone(), None),
            None if pending.exists() || usual.exists() && is_replaced => (pending, Some(usual)),
            None if usual.exists() => (usual, None),
            None => {
                let usual = usual.display();
                return Err(CliError::usage(format!("{usual} is not here; name the new key's file with --new-key")));
            }
        };
        if file.exists() {
            return Ok(Successor { key: secret_key(&file)?, file, unsaved: None, final_file });
        }
        let new = NewKey::generate()?;
        Ok(Successor { key: new.secret()?, file, unsaved: Some(new), final_file })
    }
}

impl Successor {
    fn describe(&self, kind: &str) -> String {
        let id = self.key.public().id();
        if self.unsaved.is_some() {
            format!("This creates the {kind} {id}.\n")
        } else {
            format!("This makes gateways trust the {kind} {id}, which is already in {}.\n", self.file.display())
        }
    }

    fn save(&self, role: Role) -> Result<(), CliError> {
        match &self.unsaved {
            None => Ok(()),
            Some(key) if role == Role::Artifact => write_new(&self.file, key.pem().as_bytes()),
            Some(key) => key.save_encrypted(&self.file),
        }
    }

    /// Gives the file its final name, and says where the key is.
    fn finish(&self) -> Result<String, CliError> {
        if let Some(to) = &self.final_file {
            let dir = to.parent().unwrap_or(Path::new("."));
            let renamed = fs::rename(&self.file, to).and_then(|()| files::sync_dir(dir));
            renamed.map_err(|e| CliError::cannot_write(to, &e))?;
        }
        let file = self.final_file.as_ref().unwrap_or(&self.file).display();
        Ok(format!("The key {} is in {file}. Back it up, and keep it off the server.\n", self.key.public().id()))
    }
}
