package secrettemplate

import (
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"
)

// These extensions name formats other than YAML that can read a JSON string. Formats such as PHP and HCL are missing
// because they expand $ in it.
var (
	rubyExtensions  = []string{".rb", ".ru", ".rake"}
	otherExtensions = []string{".py", ".js", ".cjs", ".mjs", ".ts", ".json", ".jsonc", ".json5", ".toml"}
)

func hasExtension(file string, extensions []string) bool {
	return slices.Contains(extensions, strings.ToLower(path.Ext(file)))
}

// The patterns of checkPosition. A single quote after a letter or digit is an apostrophe, and opens no string.
var (
	closedString = regexp.MustCompile(`"(\\.|[^"\\])*"|\B'[^']*'`)
	openString   = regexp.MustCompile(`"|\B'|'$`)
	beforeScalar = regexp.MustCompile(`(^|[\[{,]|["']:|[:?-]\s|[&!]\S*\s)\s*$`)
	afterScalar  = regexp.MustCompile(`^[ \t]*($|[\r\n#,:\]}])`)
	comment      = regexp.MustCompile(`(^|\s)#`)

	// plainScalar matches if an unquoted YAML value has begun, as in "url: db://user:" or "- PASSWORD=".
	plainScalar = regexp.MustCompile(`(:|^\s*-)\s+[\w/]([^\[\]{}("':]|:[^\s"'\[{])*:?$`)
	// nextValue matches where a new value begins all the same, as in "{a: b, ".
	nextValue = regexp.MustCompile(`[\[{].*,\s*$`)
	// yamlLine matches a line that has a key or is an item of a list.
	yamlLine = regexp.MustCompile(`:\s|^\s*-`)
)

// checkPosition rejects a quoted value in the middle of another string. Its quotes would end that string, so that the
// program reads the value as syntax, or they would become part of a password. For JSON and YAML, this catches only
// the mistakes that show on the placeholder's own line.
func checkPosition(file, encoding, left, right string) error {
	if encoding == Shell {
		return checkShellPosition(left)
	}
	if encoding != JSON && encoding != YAML {
		return nil
	}
	left = left[strings.LastIndexAny(left, "\r\n")+1:]
	unquoted := closedString.ReplaceAllString(left, " ")
	if openString.MatchString(unquoted) || strings.IndexAny(right, `"'`) == 0 {
		return fmt.Errorf("the placeholder is in quotes, but the encoding %s writes a whole string with its own "+
			"quotes. Remove the quotes if the secret is the whole string. Inside a URL, use the encoding url", encoding)
	}
	if comment.MatchString(unquoted) {
		return nil // the encoded value has no line break, so it stays in the comment
	}
	otherFormat := hasExtension(file, rubyExtensions) || hasExtension(file, otherExtensions)
	inBackticks := strings.Count(unquoted, "`")%2 == 1
	if encoding == JSON && otherFormat && !inBackticks {
		return nil
	}
	// The encoding json also suits other formats, so it is rejected only on a line that looks like YAML.
	isYAML := encoding == YAML || yamlLine.MatchString(unquoted)
	insideScalar := plainScalar.MatchString(left) && !nextValue.MatchString(left)
	wholeScalar := beforeScalar.MatchString(left) && afterScalar.MatchString(right)
	if insideScalar || (isYAML && !wholeScalar) {
		return fmt.Errorf("the placeholder is only part of a YAML value, but the encoding %s writes a whole string "+
			"with its own quotes. Make the secret the whole value. Inside a URL, use the encoding url", encoding)
	}
	return nil
}
