//! Regular expressions in the RE2/J dialect that Kafka uses, for every API that accepts a pattern.
//!
//! A pattern is parsed as RE2/J 1.8 parses it and translated for the `regex-automata` crate. Flags are resolved during
//! translation, so each translated element means the same in any context. The same patterns are valid as in RE2/J,
//! except that a pattern is also rejected if it compiles to more than `PATTERN_BYTES`, has character classes that are
//! too expensive to build, or is nested too deeply.
//!
//! A match runs a lazy DFA one byte at a time. A transition that the DFA has not cached may visit every state of the
//! automaton, so the match counts such transitions and fails after `MAX_PATTERN_VISITS`. The count does not depend
//! on a clock.
//!
//! Invariant: a pattern must match the whole name. The tests compare against RE2/J's recorded results for several
//! hundred patterns.

use std::collections::BTreeSet;

use engine_runtime::limits::{MAX_PATTERN_VISITS, PATTERN_BYTES};
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_automata::{Anchored, Input};

/// The size of a pattern's cache of DFA states, in bytes. A large automaton gets the space for a few states instead.
const CACHE_BYTES: usize = 512 << 10;

/// Maximum length of a translated pattern, in bytes. The parser needs memory in proportion to it.
const MAX_TRANSLATED_BYTES: usize = 256 << 10;

/// A compiled regular expression in the RE2/J dialect.
#[derive(Debug)]
pub struct Pattern {
    dfa: DFA,
    cache: Cache,
}

/// The error of a match that was stopped because of its cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("matching the pattern against a name takes too long")]
pub struct MatchTooExpensive;

impl Pattern {
    /// Compiles a pattern, which can take some tens of milliseconds.
    ///
    /// # Errors
    /// Returns the reason why the pattern is invalid, using RE2/J's message if RE2/J rejects it too.
    pub fn compile(pattern: &str) -> Result<Pattern, String> {
        let translated = Translator::new(pattern).translate()?;
        let config = thompson::Config::new().nfa_size_limit(Some(PATTERN_BYTES)).which_captures(WhichCaptures::None);
        let built = thompson::Compiler::new().configure(config).build(&translated);
        let nfa = built.map_err(|error| match error.size_limit() {
            Some(limit) => format!("the compiled pattern exceeds {limit} bytes"),
            None => "the pattern is nested too deeply".to_owned(),
        })?;
        let config = DFA::config().cache_capacity(CACHE_BYTES).skip_cache_capacity_check(true);
        let dfa = DFA::builder().configure(config).build_from_nfa(nfa).map_err(|error| error.to_string())?;
        Ok(Pattern { cache: dfa.create_cache(), dfa })
    }

    /// Returns the most memory that the pattern holds, also after any number of matches, in bytes.
    pub fn memory_bytes(&self) -> usize {
        // The cache measures the length of its vectors, and their capacity can be twice that.
        self.dfa.get_nfa().memory_usage() + 2 * self.cache.memory_usage().max(CACHE_BYTES)
    }

    /// Returns true if the pattern matches the whole text.
    ///
    /// # Errors
    /// If the match would occupy the core for too long.
    pub fn is_match(&mut self, text: &str) -> Result<bool, MatchTooExpensive> {
        let Pattern { dfa, cache } = self;
        let mut transitions_left = MAX_PATTERN_VISITS / dfa.get_nfa().states().len();
        let input = Input::new(text).anchored(Anchored::Yes);
        let mut state = dfa.start_state_forward(cache, &input).map_err(|_| MatchTooExpensive)?;
        for byte in text.bytes() {
            if state.is_dead() {
                return Ok(false);
            }
            if state.is_tagged() || dfa.next_state_untagged(cache, state, byte).is_unknown() {
                transitions_left = transitions_left.checked_sub(1).ok_or(MatchTooExpensive)?;
            }
            state = dfa.next_state(cache, state, byte).map_err(|_| MatchTooExpensive)?;
        }
        dfa.next_eoi_state(cache, state).map(|state| state.is_match()).map_err(|_| MatchTooExpensive)
    }
}

const MISSING_PAREN: &str = "missing closing )";
const MISSING_BRACKET: &str = "missing closing ]";
const INVALID_ESCAPE: &str = "invalid escape sequence";
const INVALID_RANGE: &str = "invalid character class range";
const INVALID_NAME: &str = "invalid named capture";
const INVALID_FLAG: &str = "invalid or unsupported Perl syntax";
const MISSING_ARGUMENT: &str = "missing argument to repetition operator";
const NESTED_REPETITION: &str = "invalid nested repetition operator";
const INVALID_COUNT: &str = "invalid repeat count";

/// The largest count allowed in a `{n,m}` repetition.
const MAX_REPEAT_COUNT: u32 = 1000;

/// Maximum bytes to search for the closing brace of a `{n,m}` repetition in a regex. Longer than any valid repetition.
const MAX_COUNT_BYTES: usize = 24;

/// Maximum length of a POSIX character class in a regex, such as `[:alpha:]`, including its brackets.
const MAX_CLASS_NAME_BYTES: usize = 12;

/// The maximum estimated time to compile all character classes of a regex, in units of about 100 µs. A regex that
/// exceeds it is rejected.
///
/// The regex library's own size limit does not cap this time, because it is checked only after the classes are built.
const MAX_CLASS_COST: usize = 512;

/// Estimated time to build one Unicode character class of a regex, in units of about 100 µs.
const UNICODE_CLASS_COST: usize = 1;

/// Estimated time to make a large character class case-insensitive, in units of about 100 µs. The regex library has to
/// visit every character in the class.
const CASE_FOLDING_COST: usize = 50;

/// The regex library sorts a class after each item that it adds. The square of the number of items, divided by this
/// number, estimates the time in units of about 100 µs.
const CLASS_SORTING_DIVISOR: usize = 10_000;

/// The most characters that a range in a regex, such as `[a-z]`, may span and still count as cheap to compile in
/// case-insensitive mode. The regex library has to case-fold every character in the range.
const NARROW_RANGE: u32 = 256;

type Parsed<T> = Result<T, &'static str>;

#[derive(Debug, Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    is_multiline: bool,
    dot_is_newline: bool,
}

/// A `{min,max}` repetition count. `max` is `None` if unlimited.
struct Count {
    min: u32,
    max: Option<u32>,
}

struct Translator<'p> {
    /// The unparsed remainder of the pattern.
    rest: &'p str,
    /// The position of the last `:]` in the regex, in bytes from the end. `usize::MAX` if there is none.
    ///
    /// A `[:` starts a POSIX class such as `[:alpha:]` only if a `:]` follows. Storing this position avoids searching
    /// for one at every `[:`.
    last_class_end: usize,
    translated: String,
    flags: Flags,
    /// A stack with one entry per open parenthesis in the regex. Each entry holds the regex flags, such as
    /// case-insensitivity, to restore at the closing parenthesis.
    open: Vec<Flags>,
    names: BTreeSet<&'p str>,
    /// Whether a repetition operator such as `*` may follow the part of the regex that was just parsed.
    is_repeatable: bool,
    /// Whether the part of the regex that was just parsed is a repetition operator, such as `*` or `{2,3}`.
    is_repeated: bool,
    /// The estimated time to compile the regex's character classes that were parsed so far. The regex is rejected if
    /// this exceeds [`MAX_CLASS_COST`].
    cost: usize,
}

impl<'p> Translator<'p> {
    fn new(pattern: &'p str) -> Translator<'p> {
        Translator {
            rest: pattern,
            last_class_end: pattern.rfind(":]").map_or(usize::MAX, |end| pattern.len() - end),
            translated: String::with_capacity(2 * pattern.len()),
            flags: Flags::default(),
            open: Vec::new(),
            names: BTreeSet::new(),
            is_repeatable: false,
            is_repeated: false,
            cost: 0,
        }
    }

    fn translate(mut self) -> Parsed<String> {
        self.translated.push_str("\\A(?:");
        while let Some(next) = self.rest.chars().next() {
            self.is_repeated = self.element(next)?;
        }
        if !self.open.is_empty() {
            return Err(MISSING_PAREN);
        }
        if self.cost > MAX_CLASS_COST || self.translated.len() > MAX_TRANSLATED_BYTES {
            return Err(
                "the pattern has too many large character classes to compile within the broker's limit; simplify the \
                 regex",
            );
        }
        self.translated.push_str(")\\z");
        Ok(self.translated)
    }

    /// Translates the next element of the regex, such as a literal or an operator, from RE2/J syntax to Rust regex
    /// syntax. `next` is its first character. Returns true if the element is a repetition operator such as `*`.
    fn element(&mut self, next: char) -> Parsed<bool> {
        match next {
            '*' | '+' | '?' => {
                self.skip(1);
                self.repeat(&next.to_string())?;
                return Ok(true);
            }
            '{' => {
                match self.count()? {
                    Some(Count { min, max: None }) => self.repeat(&format!("{{{min},}}"))?,
                    Some(Count { min, max: Some(max) }) => self.repeat(&format!("{{{min},{max}}}"))?,
                    None => self.next_literal(),
                }
                // As in RE2/J, even a literal brace counts as a repetition.
                return Ok(true);
            }
            '(' if self.rest.starts_with("(?") => self.perl_group()?,
            '(' => {
                self.skip(1);
                self.open_group();
            }
            ')' => self.close_group()?,
            '|' => {
                self.skip(1);
                self.translated.push('|');
                self.is_repeatable = false;
            }
            '.' => self.atom(1, if self.flags.dot_is_newline { "(?s:.)" } else { "." }),
            '^' => self.atom(1, if self.flags.is_multiline { "(?m:^)" } else { "\\A" }),
            '$' => self.atom(1, if self.flags.is_multiline { "(?m:$)" } else { "\\z" }),
            '[' => self.class()?,
            '\\' => self.escaped()?,
            _ => self.next_literal(),
        }
        Ok(false)
    }

    fn skip(&mut self, bytes: usize) {
        self.rest = &self.rest[bytes..];
    }

    fn pop(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.skip(next.len_utf8());
        Some(next)
    }

    fn eat(&mut self, text: &str) -> bool {
        match self.rest.strip_prefix(text) {
            Some(rest) => {
                self.rest = rest;
                true
            }
            None => false,
        }
    }

    /// Translates one simple regex element, such as `.`: skips `bytes` bytes of the input pattern and appends
    /// `translated` to the output pattern. A repetition operator such as `*` may follow the element.
    fn atom(&mut self, bytes: usize, translated: &str) {
        self.skip(bytes);
        self.translated.push_str(translated);
        self.is_repeatable = true;
    }

    fn next_literal(&mut self) {
        let next = self.pop().expect("the pattern has another character");
        self.literal(next);
    }

    fn literal(&mut self, literal: char) {
        let is_plain = literal.is_ascii_alphanumeric() || matches!(literal, '-' | '_');
        let text = if is_plain { literal.to_string() } else { code_point(literal.into()) };
        match self.flags.ignores_case && (literal.is_alphabetic() || !literal.is_ascii()) {
            true => self.atom(0, &format!("(?i:{text})")),
            false => self.atom(0, &text),
        }
    }

    fn repeat(&mut self, operator: &str) -> Parsed<()> {
        // Greediness makes no difference to a full match.
        self.eat("?");
        if self.is_repeated {
            return Err(NESTED_REPETITION);
        }
        if !self.is_repeatable {
            return Err(MISSING_ARGUMENT);
        }
        self.translated.push_str(operator);
        Ok(())
    }

    /// Parses a `{n,m}` repetition in the regex. Returns `None` if the `{` does not start a repetition and is therefore
    /// an ordinary character.
    fn count(&mut self) -> Parsed<Option<Count>> {
        let Some(end) = self.rest.bytes().take(MAX_COUNT_BYTES).position(|byte| byte == b'}') else { return Ok(None) };
        let inside = &self.rest[1..end];
        let (min, max) = match inside.split_once(',') {
            None => (number(inside), Some(inside)),
            Some((min, "")) => (number(min), None),
            Some((min, max)) => (number(min), Some(max)),
        };
        let (Some(min), max) = (min, max.map(number)) else { return Ok(None) };
        let max = match max {
            Some(None) => return Ok(None),
            Some(Some(max)) => Some(max),
            None => None,
        };
        if min > MAX_REPEAT_COUNT || max.is_some_and(|max| max > MAX_REPEAT_COUNT || max < min) {
            return Err(INVALID_COUNT);
        }
        self.skip(end + 1);
        Ok(Some(Count { min, max }))
    }

    fn open_group(&mut self) {
        self.open.push(self.flags);
        self.translated.push_str("(?:");
        self.is_repeatable = false;
    }

    fn close_group(&mut self) -> Parsed<()> {
        self.flags = self.open.pop().ok_or("unexpected )")?;
        self.atom(1, ")");
        Ok(())
    }

    /// Parses a construct that starts with `(?`: a named group, a group with flags, or a flag change.
    fn perl_group(&mut self) -> Parsed<()> {
        if self.eat("(?P<") || self.eat("(?<") {
            let (name, rest) = self.rest.split_once('>').ok_or(INVALID_NAME)?;
            if name.is_empty() || !name.bytes().all(|byte| byte == b'_' || byte.is_ascii_alphanumeric()) {
                return Err(INVALID_NAME);
            }
            if !self.names.insert(name) {
                return Err("duplicate capture group name");
            }
            self.rest = rest;
            self.open_group();
            return Ok(());
        }
        self.skip(2);
        let (mut flags, mut is_set, mut last) = (self.flags, true, None);
        loop {
            let next = self.pop().ok_or(INVALID_FLAG)?;
            match next {
                'i' => flags.ignores_case = is_set,
                'm' => flags.is_multiline = is_set,
                's' => flags.dot_is_newline = is_set,
                // Greediness makes no difference to a full match.
                'U' => {}
                '-' if is_set => is_set = false,
                ':' | ')' if last != Some('-') => {
                    if next == ':' {
                        self.open_group();
                    }
                    self.flags = flags;
                    return Ok(());
                }
                _ => return Err(INVALID_FLAG),
            }
            last = Some(next);
        }
    }

    /// Translates an escape sequence outside a character class.
    fn escaped(&mut self) -> Parsed<()> {
        match self.rest[1..].chars().next() {
            Some('A') => self.atom(2, "\\A"),
            Some('z') => self.atom(2, "\\z"),
            Some('b') => self.atom(2, "(?-u:\\b)"),
            Some('B') => self.atom(2, "(?-u:\\B)"),
            Some('Q') => {
                let (literals, rest) = self.rest[2..].split_once("\\E").unwrap_or((&self.rest[2..], ""));
                literals.chars().for_each(|literal| self.literal(literal));
                self.rest = rest;
            }
            _ => match self.class_escape()? {
                Some(class) => self.bracketed("", &class),
                None => {
                    let code = self.escape()?;
                    match char::from_u32(code) {
                        Some(literal) => self.literal(literal),
                        None => self.bracketed("^", ANY),
                    }
                }
            },
        }
        Ok(())
    }

    /// Appends a character class to the translated regex. `inside` is the already translated text between the brackets,
    /// and `sign` is `^` for a negated class.
    fn bracketed(&mut self, sign: &str, inside: &str) {
        if inside.contains(ANY) || inside.contains("\\p") {
            self.charge_folding();
        }
        match self.flags.ignores_case {
            true => self.atom(0, &format!("(?i:[{sign}{inside}])")),
            false => self.atom(0, &format!("[{sign}{inside}]")),
        }
    }

    fn charge_folding(&mut self) {
        self.cost += if self.flags.ignores_case { CASE_FOLDING_COST } else { 0 };
    }

    /// Translates a bracketed character class.
    fn class(&mut self) -> Parsed<()> {
        self.skip(1);
        let is_negated = self.eat("^");
        let mut inside = String::new();
        let (mut is_first, mut is_wide) = (true, false);
        let mut items: usize = 0;
        while is_first || !self.rest.starts_with(']') {
            items += 1;
            is_first = false;
            if let Some(class) = self.named_class()? {
                inside.push_str(class);
                continue;
            }
            if let Some(class) = self.class_escape()? {
                inside.push_str(&class);
                continue;
            }
            let low = self.class_character()?;
            let mut high = low;
            if self.rest.starts_with('-') && !self.rest.starts_with("-]") {
                self.skip(1);
                high = self.class_character()?;
                if high < low {
                    return Err(INVALID_RANGE);
                }
            }
            is_wide |= high - low > NARROW_RANGE;
            push_range(&mut inside, low, high);
        }
        self.cost += items * items / CLASS_SORTING_DIVISOR;
        if is_wide || inside.contains('^') {
            self.charge_folding();
        }
        self.skip(1);
        match (inside.is_empty(), is_negated) {
            // The class had only surrogate code points, which cannot occur in a name.
            (true, false) => self.bracketed("^", ANY),
            (true, true) => self.bracketed("", ANY),
            (false, false) => self.bracketed("", &inside),
            (false, true) => self.bracketed("^", &inside),
        }
        Ok(())
    }

    /// Parses a POSIX class such as `[:alpha:]` inside a regex character class. Returns `None` if the remaining pattern
    /// does not start with one.
    fn named_class(&mut self) -> Parsed<Option<&'p str>> {
        if !self.rest.starts_with("[:") || self.rest.len() < self.last_class_end {
            return Ok(None);
        }
        let name = self.rest.as_bytes();
        let end = name.windows(2).take(MAX_CLASS_NAME_BYTES).position(|end| end == b":]").ok_or(INVALID_RANGE)?;
        let class = &self.rest[..end + 2];
        let name = class.get(2..end).unwrap_or_default();
        if !POSIX_CLASSES.contains(&name.strip_prefix('^').unwrap_or(name)) {
            return Err(INVALID_RANGE);
        }
        self.skip(class.len());
        Ok(Some(class))
    }

    fn class_character(&mut self) -> Parsed<u32> {
        match self.rest.starts_with('\\') {
            true => self.escape(),
            false => self.pop().map(u32::from).ok_or(MISSING_BRACKET),
        }
    }

    /// Parses a regex escape that stands for a set of characters, such as `\d` or `\p`. Returns that set in a form that
    /// can go inside `[...]`, or `None` if no such escape comes next.
    fn class_escape(&mut self) -> Parsed<Option<String>> {
        let mut following = self.rest.chars().skip(1);
        let kind = following.next().filter(|_| self.rest.starts_with('\\'));
        let digits = "0-9";
        let spaces = "\\t\\n\\x{C}\\r\\x{20}";
        let words = "0-9A-Za-z_";
        let class = match kind {
            Some('d') => digits.to_owned(),
            Some('D') => format!("[^{digits}]"),
            Some('s') => spaces.to_owned(),
            Some('S') => format!("[^{spaces}]"),
            Some('w') => words.to_owned(),
            Some('W') => format!("[^{words}]"),
            Some(kind @ ('p' | 'P')) => {
                self.skip(2);
                return self.unicode_class(kind == 'P').map(Some);
            }
            _ => return Ok(None),
        };
        self.skip(2);
        Ok(Some(class))
    }

    /// Parses the Unicode class name that follows `\p` in a regex, and returns the translated class. The name is one
    /// letter, as in `\pL`, or is in braces, as in `\p{Greek}`.
    fn unicode_class(&mut self, is_negated: bool) -> Parsed<String> {
        let name = match self.eat("{") {
            true => {
                let (name, rest) = self.rest.split_once('}').ok_or(INVALID_RANGE)?;
                self.rest = rest;
                name
            }
            false => {
                let letter = self.rest.chars().next().ok_or(INVALID_RANGE)?;
                let name = &self.rest[..letter.len_utf8()];
                self.skip(name.len());
                name
            }
        };
        let (is_negated, name) = match name.strip_prefix('^') {
            Some(name) => (!is_negated, name),
            None => (is_negated, name),
        };
        self.cost += UNICODE_CLASS_COST;
        let class = match name {
            "Any" => ANY.to_owned(),
            // Surrogate code points cannot occur in a name.
            "Cs" => format!("[^{ANY}]"),
            "C" => "\\p{Cc}\\p{Cf}\\p{Co}".to_owned(),
            _ if CATEGORIES.contains(&name) => format!("\\p{{gc={name}}}"),
            _ if SCRIPTS.contains(&name) => format!("\\p{{sc={name}}}"),
            _ => return Err(INVALID_RANGE),
        };
        Ok(if is_negated { format!("[^{class}]") } else { class })
    }

    /// Parses an escaped character and returns its code point.
    fn escape(&mut self) -> Parsed<u32> {
        self.skip(1);
        let escaped = self.pop().ok_or("trailing backslash at end of expression")?;
        match escaped {
            // A single digit would be a backreference.
            '1'..='7' if !self.rest.starts_with(|next: char| next.is_digit(8)) => Err(INVALID_ESCAPE),
            '0'..='7' => {
                let mut code = escaped.to_digit(8).expect("the matched character is an octal digit");
                for _ in 0..2 {
                    let Some(digit) = self.rest.chars().next().and_then(|next| next.to_digit(8)) else { break };
                    self.skip(1);
                    code = code * 8 + digit;
                }
                Ok(code)
            }
            'x' => self.hexadecimal(),
            'a' => Ok(7),
            'f' => Ok(12),
            'n' => Ok(10),
            'r' => Ok(13),
            't' => Ok(9),
            'v' => Ok(11),
            _ if !escaped.is_ascii_alphanumeric() => Ok(escaped.into()),
            _ => Err(INVALID_ESCAPE),
        }
    }

    fn hexadecimal(&mut self) -> Parsed<u32> {
        let (digits, rest) = match self.eat("{") {
            true => self.rest.split_once('}').ok_or(INVALID_ESCAPE)?,
            false => self.rest.split_at_checked(2).ok_or(INVALID_ESCAPE)?,
        };
        if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(INVALID_ESCAPE);
        }
        self.rest = rest;
        let code = u32::from_str_radix(digits, 16).map_err(|_| INVALID_ESCAPE)?;
        if code > u32::from(char::MAX) { Err(INVALID_ESCAPE) } else { Ok(code) }
    }
}

/// The regex range that covers every Unicode character, for use inside `[...]`.
const ANY: &str = "\\x{0}-\\x{10FFFF}";

const POSIX_CLASSES: &[&str] = &[
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct", "space", "upper", "word",
    "xdigit",
];

/// The Unicode general categories that a regex may name with `\p`. They are those of RE2/J, Kafka's regex library.
const CATEGORIES: &[&str] = &[
    "Cc", "Cf", "Co", "L", "Ll", "Lm", "Lo", "Lt", "Lu", "M", "Mc", "Me", "Mn", "N", "Nd", "Nl", "No", "P", "Pc", "Pd",
    "Pe", "Pf", "Pi", "Po", "Ps", "S", "Sc", "Sk", "Sm", "So", "Z", "Zl", "Zp", "Zs",
];

/// The Unicode scripts that a regex may name with `\p`. They are those of RE2/J, Kafka's regex library.
const SCRIPTS: &[&str] = &[
    "Arabic",
    "Armenian",
    "Avestan",
    "Balinese",
    "Bamum",
    "Batak",
    "Bengali",
    "Bopomofo",
    "Brahmi",
    "Braille",
    "Buginese",
    "Buhid",
    "Canadian_Aboriginal",
    "Carian",
    "Cham",
    "Cherokee",
    "Common",
    "Coptic",
    "Cuneiform",
    "Cypriot",
    "Cyrillic",
    "Deseret",
    "Devanagari",
    "Egyptian_Hieroglyphs",
    "Ethiopic",
    "Georgian",
    "Glagolitic",
    "Gothic",
    "Greek",
    "Gujarati",
    "Gurmukhi",
    "Han",
    "Hangul",
    "Hanunoo",
    "Hebrew",
    "Hiragana",
    "Imperial_Aramaic",
    "Inherited",
    "Inscriptional_Pahlavi",
    "Inscriptional_Parthian",
    "Javanese",
    "Kaithi",
    "Kannada",
    "Katakana",
    "Kayah_Li",
    "Kharoshthi",
    "Khmer",
    "Lao",
    "Latin",
    "Lepcha",
    "Limbu",
    "Linear_B",
    "Lisu",
    "Lycian",
    "Lydian",
    "Malayalam",
    "Mandaic",
    "Meetei_Mayek",
    "Mongolian",
    "Myanmar",
    "New_Tai_Lue",
    "Nko",
    "Ogham",
    "Ol_Chiki",
    "Old_Italic",
    "Old_Persian",
    "Old_South_Arabian",
    "Old_Turkic",
    "Oriya",
    "Osmanya",
    "Phags_Pa",
    "Phoenician",
    "Rejang",
    "Runic",
    "Samaritan",
    "Saurashtra",
    "Shavian",
    "Sinhala",
    "Sundanese",
    "Syloti_Nagri",
    "Syriac",
    "Tagalog",
    "Tagbanwa",
    "Tai_Le",
    "Tai_Tham",
    "Tai_Viet",
    "Tamil",
    "Telugu",
    "Thaana",
    "Thai",
    "Tibetan",
    "Tifinagh",
    "Ugaritic",
    "Vai",
    "Yi",
];

/// Parses a decimal number without leading zeros. Saturates on overflow.
fn number(digits: &str) -> Option<u32> {
    let has_digits = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    let is_number = has_digits && (digits.len() == 1 || !digits.starts_with('0'));
    is_number.then(|| digits.parse().unwrap_or(u32::MAX))
}

fn code_point(code: u32) -> String {
    format!("\\x{{{code:X}}}")
}

/// Appends a character range to the regex class `class`, leaving out surrogate code points, which cannot occur in UTF-8
/// text.
fn push_range(class: &mut String, low: u32, high: u32) {
    for (low, high) in [(low, high.min(0xD7FF)), (low.max(0xE000), high)] {
        if low <= high {
            class.push_str(&format!("{}-{}", code_point(low), code_point(high)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes the `<U+00E9>` notation that the test table uses for non-ASCII characters.
    fn unescaped(text: &str) -> String {
        let mut pieces = text.split("<U+");
        let mut unescaped = pieces.next().expect("split yields at least one part").to_owned();
        for piece in pieces {
            let (code, rest) = piece.split_once('>').expect("the escape has a closing bracket");
            let code = u32::from_str_radix(code, 16).expect("the code point is hexadecimal");
            unescaped.push(char::from_u32(code).expect("the code point is a valid character"));
            unescaped.push_str(rest);
        }
        unescaped
    }

    #[test]
    fn patterns_match_like_re2j() {
        let mut lines = include_str!("pattern/re2j.txt").lines().filter(|line| !line.starts_with("//"));
        let texts: Vec<_> =
            lines.next().expect("the first line lists the test texts").split('\t').skip(1).map(unescaped).collect();
        let mut differing = Vec::new();
        for line in lines {
            let mut fields = line.split('\t').map(unescaped);
            let (pattern, verdict) =
                (fields.next().expect("the line has a pattern"), fields.next().expect("the line has a verdict"));
            let matched: Vec<_> = fields.collect();
            let here = match Pattern::compile(&pattern) {
                Ok(mut compiled) => {
                    Ok(texts.iter().filter(|text| compiled.is_match(text) == Ok(true)).cloned().collect::<Vec<_>>())
                }
                Err(reason) => Err(reason),
            };
            let agrees = match (&here, &*verdict) {
                (Ok(here), "matches") => *here == matched,
                (Err(_), "refused") => true,
                _ => false,
            };
            if !agrees {
                differing.push(format!("{pattern:?}: {verdict} {matched:?} by RE2/J, here {here:?}"));
            }
        }
        assert!(differing.is_empty(), "{}", differing.join("\n"));
    }

    #[test]
    fn an_ordinary_pattern_matches_any_number_of_names() {
        let mut pattern = Pattern::compile(".*777.*").expect("the pattern is valid");
        let bytes = pattern.memory_bytes();
        let matches = (0..100_000).filter(|number| pattern.is_match(&format!("t-{number}")).expect("it is cheap"));
        assert_eq!(matches.count(), 280);
        assert_eq!(pattern.memory_bytes(), bytes);
    }

    #[test]
    fn the_limits_hold_for_a_long_name_and_a_long_class() {
        let mut pattern = Pattern::compile("(?:(?:[ab]?){1000}){20}").expect("the automaton is small enough");
        assert_eq!(pattern.is_match("ab"), Ok(true));
        assert_eq!(pattern.is_match(&"ab".repeat(1_000)), Err(MatchTooExpensive));
        let class = String::from_iter(('\u{1000}'..'\u{5000}').rev().step_by(2));
        assert!(Pattern::compile(&format!("[{class}]")).is_err());
    }

    #[test]
    fn long_patterns_compile_and_expensive_ones_are_rejected() {
        let names: Vec<_> = (0..1_150).map(|number| format!("team-{number:04}.orders.events-v1")).collect();
        let long = names.join("|");
        assert!(long.len() > 30_000, "the pattern is close to the protocol's length limit");
        for pattern in [long.clone(), format!("(?i){long}"), format!("({long})\\.(dead-letters|retries)?")] {
            let mut compiled = Pattern::compile(&pattern).unwrap_or_else(|reason| panic!("{reason}"));
            assert_eq!(compiled.is_match("team-0999.orders.events-v1"), Ok(!pattern.contains("dead")));
            assert_eq!(compiled.is_match("team-1150.orders.events-v1"), Ok(false));
        }
        let mut wide =
            Pattern::compile("[^.]{1,100}\\..{1,100}\\.\\w{1,200}").expect("large repetition counts compile");
        assert_eq!(wide.is_match("a.b.c"), Ok(true));
        for pattern in ["(a{1000}){1000}", "((.{100}){100}){100}", "(\\pL{1000}){100}"] {
            assert!(Pattern::compile(pattern).is_err(), "{pattern} exceeds the size limit when expanded");
        }
        for class in ["[ -\u{10ffff}]", r"\pL", r"[\Wa]", "[a[:^digit:]]", r"\x{D800}"] {
            assert!(Pattern::compile(&format!("(?i){class}{class}")).is_ok());
            let many = Pattern::compile(&format!("(?i){}", class.repeat(20)));
            assert_eq!(
                many.expect_err("a pattern that would stall a core is rejected"),
                "the pattern has too many large character classes to compile within the broker's limit; simplify the \
                 regex"
            );
        }
        assert!(Pattern::compile(&r"\pL{0}".repeat(1000)).is_err());
        assert!(Pattern::compile(&"(".repeat(30_000)).is_err());
        assert!(Pattern::compile(&format!("{}a{}", "(".repeat(15_000), ")".repeat(15_000))).is_err());
        assert!(Pattern::compile(&format!("{}a{}", "(".repeat(200), ")".repeat(200))).is_ok());
    }
}
