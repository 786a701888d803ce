//! The settings of a cell: their table rows, and the reading of the map file.

use std::sync::Arc;

use super::{SettingKind, SettingRow, ValueType};
use crate::ops::cells::{CELL_NAME_RULE, Cell, CellMap, is_cell_name};
use crate::ops::config::setting::{ConfigError, Settings};

const MAP_BYTES_MAX: u64 = 64 << 20;
const MAP_ACCEPTED: &str = "a map from keys to cells";

pub(super) const CELL_ROWS: &[SettingRow] = &[
    SettingRow {
        flag: "cell",
        heading: "Cells",
        help: "The name of this relay's cell in --cell-map",
        default: Some("default: none"),
        reloadable: false,
        kind: SettingKind::Custom(ValueType::Text("NAME")),
    },
    SettingRow {
        flag: "cell-map",
        heading: "Cells",
        help: "File that maps keys to cells. The relay refuses the sessions of other cells",
        default: Some("default: none"),
        reloadable: true,
        kind: SettingKind::Custom(ValueType::Path),
    },
];

/// Reads the cell's name and the map. Returns `None` if neither is set.
pub(in crate::ops::config) fn resolve_cell(
    settings: &Settings<'_>,
    cores: usize,
) -> Result<Option<Arc<Cell>>, ConfigError> {
    let name = settings.parse_setting_with("cell", CELL_NAME_RULE, |name| is_cell_name(name).then(|| name.into()))?;
    let (name, path) = match (name, settings.find_by_precedence("cell-map")) {
        (Some(name), Some(path)) => (name, path),
        (None, None) => return Ok(None),
        _ => return Err(ConfigError::new("AEP_CELL and AEP_CELL_MAP need each other; set both or neither")),
    };
    let map = CellMap::parse(&settings.read_file_bytes(&path, MAP_BYTES_MAX, MAP_ACCEPTED)?)
        .map_err(|problem| ConfigError::unusable_file(&path, &problem, MAP_ACCEPTED))?;
    Ok(Some(Arc::new(Cell::new(name, map, cores))))
}

/// Returns a warning if the map neither gives this relay's cell a key nor moves one to it.
pub(in crate::ops::config) fn unnamed_cell_warning(cell: &Cell) -> Option<String> {
    let names = cell.map.cell_names();
    (!names.contains(&*cell.name)).then(|| {
        format!(
            "the cell map does not name this relay's cell, {}, so the relay refuses every key; it names {}. Unless the \
             cell is new, check AEP_CELL and the map, whose names are case-sensitive",
            cell.name,
            Vec::from_iter(names).join(", ")
        )
    })
}
