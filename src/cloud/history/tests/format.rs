//! Tests the stored form of history. Its sample is a database as SQL.

use rusqlite::Connection;

use super::*;
use tidegate_common::formats::Sample;

/// 2026-12-23T05:00:00Z.
const START_MS: i64 = 1_798_002_000_000;

fn connect(rig: &Rig) -> Connection {
    rig.history.close_database();
    Connection::open(rig.dir.path().join("history.db")).unwrap()
}

fn texts(sql: &Connection, query: &str) -> Vec<String> {
    sql.prepare(query).unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
}

fn dump(sql: &Connection) -> String {
    let mut statements = texts(sql, "select 'pragma user_version = ' || user_version from pragma_user_version");
    statements.extend(texts(sql, "select sql from sqlite_schema where sql is not null"));
    for table in texts(sql, "select name from sqlite_schema where type = 'table'") {
        let columns = texts(sql, &format!("select 'quote(' || name || ')' from pragma_table_info('{table}')"));
        let values = columns.join(" || ', ' || ");
        statements
            .extend(texts(sql, &format!("select 'insert into {table} values (' || {values} || ')' from {table}")));
    }
    statements.join(";\n") + ";\n"
}

/// Returns a history that has the sample after `change`, and no stored events.
fn sample_rig(change: &str) -> Rig {
    let rig = Rig::starting_at(START_MS, Settings::default());
    connect(&rig).execute_batch(&(Sample::named("history.sql").text() + change)).unwrap();
    rig
}

#[test]
fn database_is_written_like_its_sample() {
    let rig = Rig::starting_at(START_MS, Settings::default());
    rig.set_no_value(&[-999.0]);
    let reading = |hours_ago: i64| {
        event("press-7", "pump-3", START_MS - hours_ago * HOUR, json!({"bar": {"value": hours_ago, "unit": "bar"}}))
    };
    rig.store([reading(2), reading(1)]);
    Sample::named("history.sql").check_bytes(dump(&connect(&rig)));
}

#[test]
fn sample_is_read_beside_a_table_of_a_later_release() {
    let rig = sample_rig("create table later (years); create index later_series on series (unit);");
    rig.history.open_database().unwrap();
    let points = [json!([START_MS - 2 * HOUR, 2.0, 2.0, 2.0, 1]), json!([START_MS - HOUR, 1.0, 1.0, 1.0, 1])];
    assert_eq!(arrived(&rig.series("pump-3", -3 * HOUR..0)[0]), points);
}

/// Returns a history that has the sample of schema 7 after `change`.
fn rig_of_schema_7(change: &str) -> Rig {
    let rig = Rig::starting_at(START_MS, Settings::default());
    let sample = Sample::named("format-1/history.sql").text();
    connect(&rig).execute_batch(&format!("pragma journal_mode = wal; {sample} {change}")).unwrap();
    rig
}

/// Both samples have the same readings.
#[test]
fn schema_7_is_converted_to_the_rows_of_the_sample() {
    let rows = |dump: &str| -> Vec<String> {
        let tables = ["gateways", "devices", "series", "blocks", "activity", "bookmarks"];
        let is_row = |line: &&str| tables.iter().any(|table| line.starts_with(&format!("insert into {table} ")));
        let mut rows: Vec<String> = dump.lines().filter(is_row).map(str::to_owned).collect();
        rows.sort();
        rows
    };
    let rig = rig_of_schema_7("");
    rig.history.open_database().unwrap();
    let sql = connect(&rig);
    assert_eq!(rows(&dump(&sql)), rows(&Sample::named("history.sql").text()));
    database::checksum::verify(&sql, &mut |_| true).unwrap();
}

#[test]
fn conversion_hides_no_damage() {
    let rig = rig_of_schema_7("update series set number = 7;");
    let error = rig.history.open_database().unwrap_err().to_string();
    assert!(error.contains("checksum is wrong"), "{error}");
    assert!(dump(&connect(&rig)).starts_with("pragma user_version = 7"));
}

#[test]
fn backups_copy_of_schema_7_is_accepted() {
    let rig = rig_of_schema_7("");
    fs::rename(rig.dir.path().join("history.db"), safekeeping::incoming_path(rig.dir.path())).unwrap();
    assert_eq!(safekeeping::check_incoming(rig.dir.path()).unwrap(), []);
}

#[test]
fn unreadable_tables_do_not_count_as_none() {
    let rig = sample_rig(r#"update tables set json = '[{"later":1}]';"#);
    // This skips the checksum, which a later release would have updated.
    let error = rig.history.reopen_database(|_| Ok(())).unwrap_err().to_string();
    assert!(error.contains("later"), "{error}");
}
