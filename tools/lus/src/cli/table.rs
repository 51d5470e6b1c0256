//! Ceph-style tables: upper-case headings, two spaces between columns, right-aligned numbers, no borders.

use comfy_table::{Cell, CellAlignment, ContentArrangement};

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
    use super::{Align, table};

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
