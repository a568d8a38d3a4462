//! Damages, fills and prunes repositories in a directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use tempfile::TempDir;

use super::*;
use tidegate_cloud_config::Backup;

const NAME: &str = "0000000001-test";
const PASSPHRASE: &str = "passphrase";
const KEY: &str = "config/ca.key";
const EVENTS: &str = "sinks/day/events";

type Files = BTreeMap<String, Vec<u8>>;

/// The files of a repository with one snapshot of [`entries`]. The tests share it, because a key file takes long.
static ORIGINAL: LazyLock<Files> = LazyLock::new(|| {
    let site = Site::with(&Files::new());
    Repository::create(&site.place, NAME, &password()).unwrap().write(1000, "first", &entries()).unwrap();
    site.files()
});

struct Site {
    dir: TempDir,
    place: Place,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    FlippedBit,
    CutEnd,
    /// A file with an unreadable sector reads as empty.
    Emptied,
    Deleted,
}

impl Site {
    fn with(files: &Files) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let place = Place::open(&Backup { dir: Some(dir.path().to_owned()), ..Backup::default() }).unwrap();
        let site = Self { dir, place };
        for (name, content) in files {
            fs::create_dir_all(site.path(name).parent().unwrap()).unwrap();
            fs::write(site.path(name), content).unwrap();
        }
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(NAME).join(name)
    }

    fn files(&self) -> Files {
        let names = self.place.list(NAME).unwrap().into_iter().map(|(key, _)| key[NAME.len() + 1..].to_owned());
        names.map(|name| (name.clone(), fs::read(self.path(&name)).unwrap())).collect()
    }

    fn writer(&self) -> Repository {
        Repository::open(&self.place, NAME, &password()).unwrap()
    }

    fn reader(&self) -> Repository {
        Repository::open_read_only(&self.place, NAME, &password()).unwrap()
    }

    fn assert_is_whole(&self) {
        let reader = self.reader();
        assert_eq!(check_all(&reader), []);
        assert_eq!(read_newest(&reader, KEY).unwrap(), b"secret");
        assert_eq!(read_newest(&reader, EVENTS).unwrap(), b"events");
    }
}

impl Fault {
    fn apply(self, path: &Path) {
        let mut content = fs::read(path).unwrap();
        let middle = content.len() / 2;
        match self {
            Self::FlippedBit => content[middle] ^= 1,
            Self::CutEnd => content.truncate(middle),
            Self::Emptied => content.clear(),
            Self::Deleted => return fs::remove_file(path).unwrap(),
        }
        fs::write(path, content).unwrap();
    }
}

fn password() -> Password {
    Password::derive(PASSPHRASE, NAME)
}

fn entry(path: &str, source: Source) -> Entry {
    Entry { path: path.to_owned(), mode: 0o640, modified_ms: Some(5), is_vital: path == KEY, source }
}

fn reader_of(content: &'static [u8], bytes: u64) -> Source {
    Source::Reader { bytes, open: Arc::new(move || Ok(Box::new(content))) }
}

fn entries() -> [Entry; 2] {
    [entry(EVENTS, reader_of(b"events", 6)), entry(KEY, Source::Bytes("secret".into()))]
}

fn newest(repository: &Repository) -> Snapshot {
    repository.snapshots().unwrap().intact.pop().unwrap()
}

fn read_newest(repository: &Repository, path: &str) -> Result<Vec<u8>> {
    repository.read_to_vec(&repository.files(&newest(repository))?[path])
}

fn check_all(repository: &Repository) -> Vec<Damage> {
    repository.objects().unwrap().iter().filter_map(|object| repository.check(object).unwrap()).collect()
}

/// Returns the only file that has no second copy.
fn pack_of_events() -> &'static str {
    let is_single = |name: &&String| !name.starts_with("copies/") && !ORIGINAL.contains_key(&format!("copies/{name}"));
    let single: Vec<&String> = ORIGINAL.keys().filter(is_single).collect();
    assert_eq!(single.len(), 1, "{single:?}");
    single[0]
}

#[test]
fn sample_is_readable() {
    let dir = PathBuf::from("../../../tests/data/formats").join("backup");
    let place = Place::open(&Backup { dir: Some(dir), ..Backup::default() }).unwrap();
    assert_eq!(place.repositories().unwrap(), [NAME]);
    let reader = Repository::open_read_only(&place, NAME, &password()).unwrap();
    let snapshot = newest(&reader);
    assert_eq!((snapshot.number, snapshot.at_ms, snapshot.note.as_str()), (1, 1000, "first"));
    let file = &reader.files(&snapshot).unwrap()[KEY];
    assert_eq!((file.mode, file.modified_ms, file.node.meta.group.as_deref()), (0o640, Some(5), Some(VITAL_GROUP)));
    assert_eq!(reader.read_to_vec(file).unwrap(), b"secret");
    assert!(reader.objects().unwrap().iter().all(|object| object.name == "config" || object.second_bytes.is_some()));
}

#[test]
fn any_single_fault_costs_at_most_one_file_and_heals() {
    for name in ORIGINAL.keys() {
        for fault in [Fault::FlippedBit, Fault::CutEnd, Fault::Emptied, Fault::Deleted] {
            println!("{fault:?} {name}");
            let site = Site::with(&ORIGINAL);
            fault.apply(&site.path(name));
            let damaged = site.files();
            let has_good_copy = name != pack_of_events();

            let reader = site.reader();
            let first = newest(&reader);
            assert_eq!(read_newest(&reader, KEY).unwrap(), b"secret");
            assert_eq!(read_newest(&reader, EVENTS).ok(), has_good_copy.then(|| b"events".to_vec()));
            assert_eq!(reader.lost_files(&first).unwrap(), Vec::from_iter((!has_good_copy).then_some(EVENTS)));
            assert!(matches!(reader.repair(), Err(RepositoryError::ReadOnly)));
            assert_eq!(site.files(), damaged);

            let writer = site.writer();
            check_all(&writer);
            let is_reported = fault != Fault::Deleted || !name.starts_with("copies/");
            let expected = is_reported.then(|| Damage { object: name.clone(), has_good_copy });
            assert_eq!(writer.repair().unwrap(), Vec::from_iter(expected));
            if has_good_copy {
                assert_eq!(site.files(), *ORIGINAL);
            } else {
                assert!(writer.files(&first).unwrap()[EVENTS].is_lost);
                writer.write(2000, "", &entries()).unwrap();
                assert!(writer.lost_files(&first).unwrap().is_empty());
                site.assert_is_whole();
            }
        }
    }
}

#[test]
fn next_snapshot_is_whole_after_both_copies_are_damaged() {
    for name in ORIGINAL.keys().filter_map(|name| name.strip_prefix("copies/")) {
        println!("{name}");
        let site = Site::with(&ORIGINAL);
        let writer = site.writer();
        Fault::FlippedBit.apply(&site.path(name));
        Fault::CutEnd.apply(&site.path(&format!("copies/{name}")));
        if name.starts_with("index/") {
            assert_eq!(read_newest(&site.reader(), KEY).unwrap(), b"secret");
        }
        if let Some(id) = name.strip_prefix("snapshots/") {
            assert_eq!(site.reader().snapshots().unwrap().damaged, [id]);
        }
        assert_eq!(check_all(&writer), [Damage { object: name.to_owned(), has_good_copy: false }]);
        writer.write(2000, "", &entries()).unwrap();
        writer.prune().unwrap();
        site.assert_is_whole();
    }
}

#[test]
fn wrong_passphrase_is_told_apart_from_damage() {
    let site = Site::with(&ORIGINAL);
    let open = |passphrase| Repository::create(&site.place, NAME, &Password::derive(passphrase, NAME));
    assert!(matches!(open("wrong"), Err(RepositoryError::Passphrase { .. })));
    Fault::FlippedBit.apply(&site.path("config"));
    assert_eq!(open(PASSPHRASE).unwrap().damage(), [Damage { object: "config".to_owned(), has_good_copy: true }]);
    Fault::CutEnd.apply(&site.path("copies/config"));
    assert!(matches!(open(PASSPHRASE), Err(RepositoryError::Damaged { .. })));
}

#[test]
fn password_is_what_sha256sum_prints() {
    assert_eq!(password().as_str(), format!("{NAME}-c90b1b892d4cb39e31d28139e84a4c664533127bf0bda304ad5a5446669478dd"));
    assert!(Password::derive(PASSPHRASE, &format!("{NAME}.sibling")) == password());
    assert!(Password::parse(&format!("{}\n", password().as_str())).unwrap().is_from(PASSPHRASE));
    assert!(Password::parse(&password().as_str()[..70]).is_none());
}

#[test]
fn next_repository_follows_only_those_that_the_passphrase_opens() {
    let site = Site::with(&ORIGINAL);
    Repository::create(&site.place, "9999999999-thief", &password()).unwrap();
    assert_eq!(site.place.next_password(PASSPHRASE, 0).unwrap().number(), 2);
    assert_eq!(site.place.next_password(PASSPHRASE, 7000).unwrap().number(), 7);
}

#[test]
fn only_changed_files_are_read_whatever_the_clock_says() {
    let site = Site::with(&ORIGINAL);
    let writer = site.writer();
    let changed = [entry(EVENTS, reader_of(b"rotten", 6)), entry(KEY, Source::Bytes("SECRET".into()))];
    writer.write(500, "", &changed).unwrap();
    let third = writer.write(0, "third", &[entry(EVENTS, Source::Parent), entry(KEY, Source::Parent)]).unwrap();
    assert_eq!((third.number, third.at_ms, third.note.as_str()), (3, 0, "third"));
    assert_eq!(newest(&site.reader()), third);
    assert_eq!(read_newest(&writer, EVENTS).unwrap(), b"events");
    assert_eq!(read_newest(&writer, KEY).unwrap(), b"SECRET");
}

#[test]
fn failed_sources_are_named_and_give_no_snapshot() {
    let site = Site::with(&ORIGINAL);
    let entries = [
        entry("absent", Source::file(site.path("absent"), 1)),
        entry("good", reader_of(b"", 0)),
        entry("long", reader_of(b"abc", 2)),
        entry("new", Source::Parent),
        entry("short", reader_of(b"abc", 4)),
    ];
    let Err(RepositoryError::Sources(failures)) = site.writer().write(2000, "", &entries) else { panic!() };
    assert_eq!(Vec::from_iter(BTreeMap::from_iter(failures).into_keys()), ["absent", "long", "new", "short"]);
    assert_eq!(newest(&site.reader()).number, 1);
}

#[test]
fn place_that_fails_during_a_write_gives_no_snapshot() {
    for folder in ["data", "copies/data", "index", "copies/index", "snapshots", "copies/snapshots"] {
        let site = Site::with(&ORIGINAL);
        let path = site.path(folder);
        let aside = site.path("aside");
        let open: Opener = Arc::new(move || {
            fs::rename(&path, &aside)?;
            fs::write(&path, "no folder")?;
            Ok(Box::new(&b"new"[..]))
        });
        let writer = site.writer();
        let failed = writer.write(2000, "", &[entry(KEY, Source::Reader { bytes: 3, open })]);
        assert!(matches!(failed, Err(RepositoryError::File(_))), "{folder}: {failed:?}");
        fs::remove_file(site.path(folder)).unwrap();
        fs::rename(site.path("aside"), site.path(folder)).unwrap();
        site.assert_is_whole();
        assert_eq!(writer.write(3000, "", &[entry(KEY, reader_of(b"new", 3))]).unwrap().number, 2);
        assert_eq!(read_newest(&site.reader(), KEY).unwrap(), b"new");
        assert_eq!(writer.repair().unwrap(), []);
    }
}

#[test]
fn forgotten_data_stays_readable_until_the_second_prune() {
    let site = Site::with(&ORIGINAL);
    let reader = site.reader();
    let first = newest(&reader);
    let files = reader.files(&first).unwrap();
    site.writer().write(2000, "", &[entry(KEY, Source::Parent)]).unwrap();
    site.writer().forget(&[first]).unwrap();
    site.writer().prune().unwrap();
    assert_eq!(read_newest(&reader, KEY).unwrap(), b"secret");
    assert_eq!(reader.read_to_vec(&files[EVENTS]).unwrap(), b"events");
    site.writer().prune().unwrap();
    assert!(!site.path(pack_of_events()).exists());
    assert_eq!(site.files().keys().filter(|name| name.starts_with("index/")).count(), 1);
    assert_eq!(read_newest(&site.reader(), KEY).unwrap(), b"secret");
}

#[test]
fn space_is_freed_while_no_index_can_be_written() {
    let site = Site::with(&ORIGINAL);
    let writer = site.writer();
    let first = newest(&writer);
    writer.write(2000, "", &[entry(KEY, Source::Parent)]).unwrap();
    fs::remove_dir_all(site.path("copies/index")).unwrap();
    fs::write(site.path("copies/index"), "no folder").unwrap();
    writer.forget(&[first]).unwrap();
    assert!(writer.free_space().is_err());
    assert!(!site.path(pack_of_events()).exists());

    // The index still names the deleted pack, and the next snapshot must not rely on it.
    fs::remove_file(site.path("copies/index")).unwrap();
    writer.write(3000, "", &entries()).unwrap();
    site.assert_is_whole();
    assert_eq!(writer.repair().unwrap(), []);
}

#[test]
fn lost_file_in_a_kept_snapshot_does_not_stop_pruning() {
    let site = Site::with(&ORIGINAL);
    Fault::Deleted.apply(&site.path(pack_of_events()));
    let writer = site.writer();
    writer.repair().unwrap();
    let before = site.files();
    let second = writer.write(2000, "", &[entry("other", reader_of(b"abc", 3))]).unwrap();
    writer.forget(&[second]).unwrap();
    writer.prune().unwrap();
    assert_eq!(site.files(), before);
}
