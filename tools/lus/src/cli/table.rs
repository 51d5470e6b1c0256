//! Ceph-style tables: upper-case headings, two spaces between columns, right-aligned numbers, no borders.
//!
//! A table that is too wide for the terminal shows its times in minutes, and then continues each row on indented lines.
//! Names stay whole, so that they can be copied. A file or a pipe always gets one line for each row.

use comfy_table::{Cell, CellAlignment, ContentArrangement};

use crate::cli::output::wrap;
use crate::cli::terminal;

/// Begins the further lines of a row.
const INDENT: &str = "    ";
/// A timestamp, with a zero for each digit.
const TIME_FORM: &str = "0000-00-00T00:00:00.000000+0000";

/// The alignment of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Align {
    /// Left-aligned, for text.
    Left,
    /// Right-aligned, for numbers.
    Right,
}

/// A column's heading and alignment.
pub(crate) type Column = (&'static str, Align);

/// Renders a table. Each line ends with a newline and has no trailing spaces.
pub(crate) fn table(columns: &[Column], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    match terminal::width() {
        Some(width) => fitted(columns, rows.into_iter().collect(), width),
        None => unfitted(columns, rows),
    }
}

/// The number of characters in the longest line of `text`.
pub(crate) fn widest(text: &str) -> usize {
    text.lines().map(|line| line.chars().count()).max().unwrap_or_default()
}

fn fitted(columns: &[Column], mut rows: Vec<Vec<String>>, width: usize) -> String {
    let whole = unfitted(columns, rows.clone());
    if widest(&whole) <= width {
        return whole;
    }
    rows.iter_mut().flatten().for_each(shorten_time);
    let (mut parts, mut start) = (Vec::new(), 0);
    while start < columns.len() {
        let part =
            |end: usize| unfitted(&columns[start..end], rows.iter().map(|row| row[start..end].to_vec()));
        let room = if start == 0 { width } else { width.saturating_sub(INDENT.len()) };
        let end = (start + 2..=columns.len()).rfind(|end| widest(&part(*end)) <= room).unwrap_or(start + 1);
        parts.push(part(end).lines().map(str::to_owned).collect::<Vec<_>>());
        start = end;
    }
    let mut text = String::new();
    for row in 0..=rows.len() {
        for (number, line) in parts.iter().map(|part| &part[row]).enumerate().filter(|(_, it)| !it.is_empty())
        {
            text += &wrap(if number == 0 { "" } else { INDENT }, line, width);
        }
    }
    text
}

fn shorten_time(cell: &mut String) {
    if cell.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte }).eq(TIME_FORM.bytes()) {
        cell.replace_range("0000-00-00T00:00".len().., "Z");
    }
}

/// Like [`table`], whatever the terminal's width.
pub(crate) fn unfitted(columns: &[Column], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING);
    table.set_content_arrangement(ContentArrangement::Disabled);
    let cell = |text: String, align: Align| {
        Cell::new(lus_map::advice::printable(&text)).set_alignment(match align {
            Align::Left => CellAlignment::Left,
            Align::Right => CellAlignment::Right,
        })
    };
    table.set_header(columns.iter().map(|(heading, align)| cell((*heading).to_owned(), *align)));
    for row in rows {
        assert_eq!(row.len(), columns.len(), "a row has a cell for each column");
        table.add_row(row.into_iter().zip(columns).map(|(text, (_, align))| cell(text, *align)));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.lines().fold(String::new(), |text, line| text + line.trim_end() + "\n")
}

/// Like [`table`], with a last column `heading` that appears only if one of `cells`, one for each row, is not empty.
pub(crate) fn table_with_optional(
    columns: &[Column],
    rows: impl IntoIterator<Item = Vec<String>>,
    heading: &'static str,
    cells: Vec<String>,
) -> String {
    if cells.iter().all(String::is_empty) {
        return table(columns, rows);
    }
    let rows = rows.into_iter().zip(cells).map(|(mut row, cell)| {
        row.push(if cell.is_empty() { "-".to_owned() } else { cell });
        row
    });
    table(&[columns, &[(heading, Align::Left)]].concat(), rows)
}

#[cfg(test)]
mod tests {
    use super::{Align, fitted, table};

    #[test]
    fn wide_table_gets_short_times_and_then_further_lines() {
        let columns = ["HOST", "SINCE", "PROBLEM"].map(|heading| (heading, Align::Left));
        let rows = [
            ["iqn.x:web", "2026-11-21T03:07:10.079378+0000", ""],
            ["iqn.x:db", "-", "it has no path to lus.b"],
        ];
        let within =
            |width| fitted(&columns, rows.map(|row| row.map(str::to_owned).to_vec()).to_vec(), width);
        assert!(within(80).contains("07:10.079378+0000\n"));
        assert!(
            within(60).starts_with("HOST       SINCE              PROBLEM\niqn.x:web  2026-11-21T03:07Z\n")
        );
        assert_eq!(
            within(28),
            "HOST       SINCE\n    PROBLEM\niqn.x:web  2026-11-21T03:07Z\niqn.x:db   -\n    it has no path to lus.b\n"
        );
        assert!(within(22).lines().all(|line| line.len() <= 22), "{}", within(22));
    }

    #[test]
    fn columns_are_padded_and_aligned() {
        let rows = [
            vec!["rbd/demo".to_owned(), "1 GiB".to_owned(), "lus.a".to_owned()],
            vec!["rbd/a-longer-name".to_owned(), "512 MiB".to_owned(), "-".to_owned()],
        ];
        let text = table(&[("NAME", Align::Left), ("SIZE", Align::Right), ("OWNER", Align::Left)], rows);
        assert_eq!(
            text,
            "NAME                  SIZE  OWNER\n\
             rbd/demo             1 GiB  lus.a\n\
             rbd/a-longer-name  512 MiB  -\n"
        );
    }

    #[test]
    fn empty_table_prints_only_the_headings() {
        assert_eq!(table(&[("LUN", Align::Right), ("LU", Align::Left)], []), "LUN  LU\n");
    }
}
