//! Loads the cloud's data directory, and the directories that follow it.

use super::cloud;

#[test]
fn data_dir_holds_broker_events_and_history_unless_they_are_set() {
    let dirs = |more: &str| {
        let (config, _) = cloud(&format!("[cloud]\ndata_dir = \"/d\"\n{more}")).unwrap();
        let dirs = [&config.broker.dir, &config.local_files().unwrap().dir, &config.history_dir().unwrap()];
        dirs.map(|dir| dir.display().to_string())
    };
    assert_eq!(dirs(""), ["/d/broker", "/d/events", "/d/history"]);
    assert_eq!(dirs("[[sink]]\nkind = \"files\""), ["/d/broker", "/d/events", "/d/history"]);
    let set = "[broker]\ndir = \"/b\"\n[[sink]]\nkind = \"files\"\ndir = \"/e\"\n[history]\ndir = \"/h\"";
    assert_eq!(dirs(set), ["/b", "/e", "/h"]);
}

#[test]
fn worker_is_refused_the_jobs_of_the_control_process() {
    let worker = "[cloud]\nrole = \"worker\"\n";
    let database = "[[sink]]\nkind = \"postgres\"\nurl = \"postgres://tidegate@127.0.0.1/tidegate\"\n";
    let (config, _) = cloud(&format!("{worker}{database}")).unwrap();
    assert_eq!((config.sinks.len(), config.history_dir()), (1, None));
    for (more, job) in [
        (String::new(), "the sink files"),
        (format!("{database}[pulsar]\nservice = \"embedded\""), "run the broker"),
        (format!("{database}[backup]\ndir = \"/b\""), "makes the backup"),
    ] {
        let messages = cloud(&format!("{worker}{more}")).unwrap_err().messages();
        assert!(messages.iter().any(|message| message.contains(job)), "{messages:?}");
    }
}
