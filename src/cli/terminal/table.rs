//! Formats rows as a table. `[pure]`

use std::fmt::Write as _;

use super::text::escape_control;

/// Formats rows as a table whose columns are as wide as their longest cell.
pub fn table(head: &[&str], rows: &[Vec<String>]) -> String {
    let width = |i: usize| {
        let cells = rows.iter().filter_map(|row| row.get(i)).map(|cell| cell.chars().count());
        cells.chain(head.get(i).map(|cell| cell.chars().count())).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..head.len()).map(width).collect();
    let mut out = String::new();
    let head: Vec<String> = head.iter().map(|cell| (*cell).to_owned()).collect();
    for row in std::iter::once(&head).chain(rows) {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            // Writing to a string cannot fail.
            let _ = write!(line, "{:width$}  ", escape_control(cell));
        }
        out.push_str(line.trim_end());
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_columns_fit_their_widest_cell() {
        let rows = vec![vec!["a".to_owned(), "über".to_owned()], vec!["bcd".to_owned(), String::new()]];
        assert_eq!(table(&["X", "Y"], &rows), "X    Y\na    über\nbcd\n");
    }

    #[test]
    fn table_cells_replace_control_characters() {
        let rows = vec![vec!["\u{1b}[2Jpress-7".to_owned(), "0\nall is well".to_owned()]];
        assert_eq!(table(&["X", "Y"], &rows), "X            Y\n\u{fffd}[2Jpress-7  0\u{fffd}all is well\n");
    }
}
