package cli

import (
	"bytes"
	"unicode/utf8"

	"countersign.io/countersign/internal/parse/textfile"
)

// InvisibleBytes returns the warnings about a secret's value that has bytes which an editor or a shell has added, and
// which nobody sees. A program would take them for a part of the password. The warnings quote nothing of the value.
func InvisibleBytes(value []byte) (warnings []string) {
	if isUTF16(value) {
		return []string{"the value is UTF-16 text, so its byte-order mark and its zero bytes are part of the secret. " +
			"PowerShell's > writes such files. To avoid that, save the file as UTF-8 without a byte-order mark"}
	}

	text, hasMark := bytes.CutPrefix(value, []byte("\ufeff"))
	if hasMark {
		warnings = append(warnings, "the value begins with a byte-order mark, which is part of the secret. To avoid "+
			"that, save the file as UTF-8 without a byte-order mark")
	}
	if stray := strayLineBreak(text); stray != "" {
		warnings = append(warnings, stray)
	}
	return warnings
}

// isUTF16 does not trust the first two bytes alone, because a random key may begin with them.
func isUTF16(value []byte) bool {
	if !textfile.IsUTF16(value) {
		return false
	}
	text, err := textfile.Decode(value)
	clear(text)
	return err == nil
}

// strayLineBreak returns the warning about line breaks around a value of one line, or nothing.
func strayLineBreak(value []byte) string {
	line := bytes.TrimSpace(value)
	if bytes.Contains(line, []byte("\n")) {
		return "" // a file of several lines, such as PEM, ends in a line break on purpose
	}

	breaks := bytes.Count(value, []byte("\n"))
	switch {
	case breaks == 1 && bytes.HasSuffix(value, []byte("\n")):
		return "the value ends in a newline, which is part of the secret. To avoid that, use printf instead of echo"
	case !utf8.Valid(value):
		return "" // any byte may begin or end a binary key
	case breaks > 0:
		return "the value has a blank line, which is part of the secret. To avoid that, remove the line breaks from " +
			"the file"
	case bytes.HasSuffix(value, []byte("\r")):
		return "the value ends in a carriage return, which is part of the secret. To avoid that, remove the Windows " +
			"line ending from its source"
	}
	return ""
}
