//! Checks the tables of docs/flows.md, which lead a reader from function to function.

use super::super::{Result, root};

/// Returns the texts between backticks.
fn spans(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

#[test]
fn the_functions_of_a_step_are_in_the_files_of_its_row() -> Result<()> {
    let root = root()?;
    let page = std::fs::read_to_string(root.join("docs/flows.md"))?;
    let (mut wrong, mut checked) = (Vec::new(), 0);
    for line in page.lines() {
        let ["", step, files, ""] = line.split('|').map(str::trim).collect::<Vec<_>>()[..] else { continue };
        let files = spans(files).filter(|file| file.contains('/')).map(|file| std::fs::read_to_string(root.join(file)));
        let code = files.collect::<std::io::Result<String>>()?;
        let names = spans(step).filter_map(|span| span.rsplit("::").next());
        for name in names.filter(|name| !code.is_empty() && name.chars().all(|c| c.is_ascii_lowercase() || c == '_')) {
            checked += 1;
            if !code.contains(&format!("{name}(")) && !code.contains(&format!("{name}<")) {
                wrong.push(format!("{name} in: {line}"));
            }
        }
    }
    assert!(checked > 100 && wrong.is_empty(), "{checked} were checked; not found: {wrong:#?}");
    Ok(())
}
