package secrettemplate

import (
	"errors"
	"regexp"
	"slices"
	"strings"
)

// These patterns find the next part of a script that changes what a quote means. A single quote, backtick, backslash or
// dollar sign is a token of its own only if it is still open at the end.
var (
	unquotedToken = regexp.MustCompile(`(?s)\\.|\$'(?:\\.|[^'\\])*'|'[^']*'|\x60(?:\\.|[^\x60\\])*\x60|` +
		`\$?\(\(?|<<<|<<-?[ \t]*[^\s;&|<>()]+|[\n#)"'\x60]|[\\$]$`)
	quotedToken = regexp.MustCompile(`(?s)\\.|\x60(?:\\.|[^\x60\\])*\x60|\$\(\(|\$[({]|["}\x60]`)
)

var errInShellQuotes = errors.New("the placeholder is in quotes, or follows a $ or a backslash, but the encoding " +
	"shell writes its own quotes. Remove yours, which may begin on an earlier line")

// shellNesting is a stack of the characters that would close what is open. Counting quotes is not enough, because the
// second quote in "$(login "name")" opens another string.
type shellNesting []string

// These stand in a shellNesting for particular parentheses.
const (
	inArithmetic   = "))" // the inner one of ((...))
	inSubstitution = ")$" // that of $(...), after which the word continues
)

// inQuotes also holds inside ${...}, which is tracked only in a string.
func (n shellNesting) inQuotes() bool { return len(n) > 0 && !n.closedBy(")") }

func (n shellNesting) closedBy(token string) bool { return len(n) > 0 && n[len(n)-1][:1] == token }

func (n shellNesting) findToken(script string) []int {
	if n.inQuotes() {
		return quotedToken.FindStringIndex(script)
	}
	return unquotedToken.FindStringIndex(script)
}

func (n shellNesting) after(token string) shellNesting {
	if n.closedBy(token) {
		return n[:len(n)-1]
	}
	switch token {
	case `"`:
		return append(n, `"`)
	case "(":
		return append(n, ")")
	case "$(":
		return append(n, inSubstitution)
	case "((", "$((":
		return append(n.after(strings.TrimSuffix(token, "(")), inArithmetic)
	case "${":
		return append(n, "}")
	}
	return n
}

// checkShellPosition rejects a placeholder in a place where single quotes protect nothing, so that the shell could run
// a part of the value. It takes the whole script before the placeholder, because strings and here-documents span lines.
// It catches an author's mistakes, and does not know the shell's whole grammar.
func checkShellPosition(script string) error {
	var delimiters []string // of the here-documents that begin on the next line
	var nesting shellNesting
	startsCommand := true
	for at := nesting.findToken(script); at != nil; at = nesting.findToken(script) {
		before, token, rest := script[:at[0]], script[at[0]:at[1]], script[at[1]:]
		startsWord := (before == "" && startsCommand) || strings.TrimRight(before, " \t;&|") != before
		switch {
		case token == "'", token == "`", token == `\`, token == "$":
			return errInShellQuotes
		case token == "#" && startsWord:
			end := strings.IndexByte(rest, '\n')
			if end < 0 {
				return errors.New("the placeholder is in a comment, which a line break in the value would end. " +
					"Remove the placeholder")
			}
			rest = rest[end:]
		case strings.HasPrefix(token, "<<") && token != "<<<" && !slices.Contains(nesting, inArithmetic):
			delimiters = append(delimiters, strings.Trim(strings.TrimPrefix(token[2:], "-"), " \t\\\"'"))
		case token == "\n":
			var err error
			if rest, err = skipHereDocuments(rest, delimiters); err != nil {
				return err
			}
			delimiters = nil
		}
		endsCommand := token == ")" && (len(nesting) == 0 || nesting[len(nesting)-1] != inSubstitution)
		script, nesting = rest, nesting.after(token)
		startsCommand = strings.HasSuffix(token, "\n") || token == "(" || token == "$(" || endsCommand
	}
	if nesting.inQuotes() {
		return errInShellQuotes
	}
	if slices.Contains(nesting, inArithmetic) {
		return errors.New("the placeholder is in arithmetic, where the quotes of the encoding shell have no effect. " +
			"Do not calculate with a secret")
	}
	return nil
}

func skipHereDocuments(script string, delimiters []string) (string, error) {
	for len(delimiters) > 0 {
		line, rest, complete := strings.Cut(script, "\n")
		if !complete {
			return "", errors.New("the placeholder is in a here-document, where the quotes of the encoding shell " +
				"have no effect. Assign the placeholder to a variable first, and use that variable")
		}
		if strings.Trim(line, "\t\r") == delimiters[0] {
			delimiters = delimiters[1:]
		}
		script = rest
	}
	return script, nil
}
