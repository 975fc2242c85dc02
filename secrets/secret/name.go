// Package secret has the names of secrets, the policies and their decision, the records with their limits, and the
// envelope that encrypts values. It does no I/O. docs/dev/SECRETS.md shows how the parts work together.
package secret

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"

	"countersign.io/countersign/identity"
)

// MaxNameBytes bounds a name, and a prefix without its last slash.
const MaxNameBytes = 256

// Root is the prefix of all names.
const Root = "/"

// The reserved prefixes. Records under them hold the settings of databases and the keys of transit.
const (
	DatabasePrefix = "database/"
	TransitPrefix  = "transit/"
)

// Reserved reports whether a name or prefix lies under a reserved prefix.
func Reserved(name string) bool {
	return strings.HasPrefix(name, DatabasePrefix) || strings.HasPrefix(name, TransitPrefix)
}

// CheckName accepts segments of ASCII letters, digits, ".", "_" and "-", separated by "/". It accepts reserved names
// too. The error wraps identity.ErrInvalid.
func CheckName(name string) error {
	if fault := faultOf(name); fault != "" {
		return fmt.Errorf("%w: secret name %+.80q %s", identity.ErrInvalid, name, fault)
	}
	return nil
}

// CheckPrefix accepts Root, a name with a slash at its end, which stands for all names below it, and an exact name.
// The error wraps identity.ErrInvalid.
func CheckPrefix(prefix string) error {
	if prefix == Root {
		return nil
	}
	if fault := faultOf(strings.TrimSuffix(prefix, "/")); fault != "" {
		return fmt.Errorf("%w: prefix %+.80q %s. Use a prefix such as shop/, the exact name of a secret, or / for all "+
			"secrets", identity.ErrInvalid, prefix, fault)
	}
	return nil
}

// faultOf returns what is wrong with a name, or "".
func faultOf(name string) string {
	switch {
	case name == "":
		return "is empty: use a name such as shop/db-password"
	case len(name) > MaxNameBytes:
		return fmt.Sprintf("has %d bytes: use at most %d", len(name), MaxNameBytes)
	}
	for i, r := range name {
		switch {
		case 'a' <= r && r <= 'z', 'A' <= r && r <= 'Z', '0' <= r && r <= '9', strings.ContainsRune("._-/", r):
		case unicode.IsControl(r):
			return fmt.Sprintf("has the control character %U at byte %d: remove it", r, i)
		case r >= utf8.RuneSelf:
			return fmt.Sprintf("has %U at byte %d, which is not an ASCII character. "+
				"Type the name instead of pasting it", r, i)
		default:
			return fmt.Sprintf(`has %q at byte %d: use letters, digits, ".", "_" and "-", with "/" between segments`,
				r, i)
		}
	}
	for segment := range strings.SplitSeq(name, "/") {
		switch segment {
		case "":
			return "has an empty segment. Remove the leading, trailing or doubled slash"
		case ".", "..":
			return fmt.Sprintf("has the segment %q, which is path traversal: write the name in full", segment)
		}
	}
	return ""
}

// Covers reports whether a prefix stands for a name, or for all names of another prefix.
func Covers(prefix, name string) bool {
	return prefix == Root || prefix == name || strings.HasSuffix(prefix, "/") && strings.HasPrefix(name, prefix)
}

// prefixesOf appends every prefix that covers a name or prefix, the narrowest first.
func prefixesOf(out []string, name string) []string {
	if name != Root {
		out = append(out, name)
	}
	for i := len(name) - 2; i > 0; i-- {
		if name[i] == '/' {
			out = append(out, name[:i+1])
		}
	}
	return append(out, Root)
}
