//! Parses the headings and fenced blocks of a manual page.

/// A heading or a fenced block.
#[derive(Debug)]
pub enum PagePart {
    Heading(String),
    /// Commands and their expected output.
    Console(Vec<Step>),
    Sql(String),
    /// A file name, taken from the preceding text, and the configuration to write to it.
    Toml(String, String),
    /// Settings of another program, which that program's tests use.
    Yaml(String),
    /// A migration, which the tests of the ORMs run.
    Python(String),
    /// Shell commands that the test does not run.
    NotRun(Vec<String>),
}

#[derive(Debug)]
pub struct Step {
    pub command: String,
    pub prints: Vec<String>,
}

/// The configuration file to write if the page names none.
const CONFIGURATION: &str = "outbox-tailer.toml";

pub fn parts(page: &str) -> Vec<PagePart> {
    let mut parts = Vec::new();
    let mut text = String::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        if let Some(language) = line.strip_prefix("```") {
            let block: Vec<String> = lines
                .by_ref()
                .take_while(|line| *line != "```")
                .map(str::to_owned)
                .collect();
            parts.push(match language {
                "console" => PagePart::Console(steps(&block)),
                "sql" => PagePart::Sql(block.join("\n")),
                "toml" => PagePart::Toml(file_named(&text), block.join("\n")),
                "sh" => PagePart::NotRun(block),
                "yaml" => PagePart::Yaml(block.join("\n")),
                "python" => PagePart::Python(block.join("\n")),
                "text" | "json" | "mermaid" => continue,
                other => panic!("a block of {other:?}, which this test does not know: {block:#?}"),
            });
            text.clear();
        } else if line.starts_with('#') {
            parts.push(PagePart::Heading(
                line.trim_start_matches('#').trim().to_owned(),
            ));
            text.clear();
        } else {
            text.push_str(line);
        }
    }
    parts
}

/// Returns the parts of a page, except those from one of these headings to the next.
pub fn parts_without(page: &str, skipped: &[&str]) -> Vec<PagePart> {
    let mut parts = parts(page);
    let mut is_skipping = false;
    parts.retain(|part| {
        if let PagePart::Heading(heading) = part {
            is_skipping = skipped.contains(&heading.as_str());
        }
        !is_skipping
    });
    parts
}

fn steps(block: &[String]) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for line in block {
        match (line.strip_prefix("$ "), steps.last_mut()) {
            (Some(command), _) => steps.push(Step {
                command: command.to_owned(),
                prints: Vec::new(),
            }),
            (None, Some(step)) => step.prints.push(line.clone()),
            (None, None) => panic!("output {line:?} has no command before it"),
        }
    }
    steps
}

fn file_named(text: &str) -> String {
    let code = text.split('`').skip(1).step_by(2);
    code.filter(|code| code.ends_with(".toml"))
        .last()
        .unwrap_or(CONFIGURATION)
        .to_owned()
}
