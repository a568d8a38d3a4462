//! Lists the columns of exports, stored files, database tables and views, from their declarations.

use std::fs;

use super::names::declaration;

/// Each kind of Parquet file, its source file, and the name of its schema.
const PARQUET_FILES: [(&str, &str, &str); 3] = [
    ("events.parquet", "src/cloud/store/stored/row.rs", "event"),
    ("export.parquet", "src/cloud/app/export/table/mod.rs", "reading"),
    ("inputs.parquet", "src/cli/commands/export/inputs/table.rs", "inputs"),
];

/// Each table whose titles are string literals, its source file, and the texts before and after them.
const TITLED_TABLES: [(&str, &str, &str, &str); 5] = [
    ("steps.csv", "src/cli/commands/export/steps.rs", "const COLUMNS", "];"),
    ("record.xlsx Summary", "src/cloud/app/record/lists.rs", "const SUMMARY_COLUMNS", "];"),
    ("record.xlsx Alarms", "src/cloud/app/record/lists.rs", "const ALARM_COLUMNS", "];"),
    ("record.xlsx Values", "src/cloud/app/record/spreadsheet.rs", "(0, OFFSET_COLUMN, ", ";"),
    ("record.xlsx Values", "src/cloud/app/record/spreadsheet.rs", "(0, REMARKS_COLUMN, ", ";"),
];

/// Each database, the folder of its sink, the file that creates the tables, and the end of their constant.
const DATABASES: [(&str, &str, &str, &str); 2] = [
    ("PostgreSQL", "src/cloud/store/sinks/postgres", "schema.rs", "\"#;"),
    ("ClickHouse", "src/cloud/store/sinks/clickhouse", "mod.rs", "\n];"),
];

/// Returns names such as `export.csv time` and `PostgreSQL events.time`.
pub fn all() -> Vec<String> {
    let header = declaration("src/cloud/app/export/table/csv.rs", "const HEADER: &str = \"", "\\n");
    let mut found: Vec<String> = header.split(',').map(|column| format!("export.csv {column}")).collect();
    for (file, path, schema) in PARQUET_FILES {
        let fields = declaration(path, &format!("message {schema} {{"), "}");
        let columns = fields.split(';').filter_map(|field| field.split_whitespace().nth(2));
        found.extend(columns.map(|column| format!("{file} {column}")));
    }
    for (table, path, start, end) in TITLED_TABLES {
        let literals = declaration(path, start, end);
        found.extend(literals.split('"').skip(1).step_by(2).map(|title| format!("{table} {title}")));
    }
    for (database, folder, file, end) in DATABASES {
        let tables = declaration(&format!("{folder}/{file}"), "const TABLES", end);
        let view = fs::read_to_string(format!("{folder}/readings.sql")).unwrap();
        let columns = table_columns(&tables).into_iter().chain(view_columns(&view));
        found.extend(columns.map(|column| format!("{database} {column}")));
    }
    found
}

/// The statements have `{}` for the sink's `table`.
fn table_columns(statements: &str) -> Vec<String> {
    let mut found = Vec::new();
    for statement in statements.replace(['\\', '"'], "").split("create table ").skip(1) {
        let (head, definitions) = statement.split_once('(').unwrap();
        let table = head.split_whitespace().next_back().unwrap().replace("{}", "events");
        let columns = list_items(definitions).into_iter().filter_map(|item| item.split_whitespace().next());
        found.extend(columns.filter(|word| *word != "primary").map(|column| format!("{table}.{column}")));
    }
    found
}

/// Only the view's own `select` and `from` start a line.
fn view_columns(view: &str) -> Vec<String> {
    let lines: Vec<&str> = view.lines().filter(|line| !line.trim_start().starts_with("--")).collect();
    let query = lines.join("\n");
    let (_, selected) = query.split_once("\nselect ").unwrap();
    let (selected, _) = selected.split_once("\nfrom ").unwrap();
    let columns = list_items(selected).into_iter().filter_map(|item| item.rsplit([' ', '.']).next());
    columns.map(|column| format!("events_readings.{column}")).collect()
}

/// Splits SQL at the commas outside of parentheses and quotes, up to the parenthesis that closes the list.
fn list_items(sql: &str) -> Vec<&str> {
    let mut items = Vec::new();
    let mut item = 0..sql.len();
    let mut depth = 0;
    let mut is_quoted = false;
    for (at, character) in sql.char_indices() {
        match character {
            '\'' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            '(' => depth += 1,
            ')' if depth > 0 => depth -= 1,
            ')' => {
                item.end = at;
                break;
            }
            ',' if depth == 0 => {
                items.push(&sql[item.start..at]);
                item.start = at + 1;
            }
            _ => {}
        }
    }
    items.push(&sql[item]);
    items
}
