// Package redact removes credentials from text that is about to be recorded or shown. People paste a token where a name
// belongs, and messages quote what they were given. So every audit record, log line, span and error passes through
// here on its way out, whichever field a credential came in.
//
// A credential is known by its form, also if it was cut off. A new kind of credential needs a prefix, and a row in
// tokenForms.
package redact

import (
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"sync"
)

// ACMEKeyPrefix begins the HMAC key of an ACME account, which could otherwise not be told from a key ID.
const ACMEKeyPrefix = "csk1_"

// form describes one kind of credential.
type form struct {
	name  string
	marks []string // a text without any of them is not searched, because nearly all texts are free of credentials
	// pattern matches the credential in its first group.
	pattern func() *regexp.Regexp
	confirm func(string) bool // optional
}

func pattern(s string) func() *regexp.Regexp {
	return sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(s) })
}

const (
	// start is a word's beginning, also after an escape such as \n or %20.
	start = `(?:\b|\\[nrt]|%[0-9A-Fa-f]{2})`
	// pemText stops at a quote, so that a line of JSON stays whole.
	pemText = `(?:[^"\\]|\\+[nrtux])`
)

var keyForms = []form{
	{name: "private-key", marks: []string{"PRIVATE KEY", "private key-"}, pattern: pattern(
		`(?i)(-*BEGIN [A-Z0-9 ]*PRIVATE KEY(?:` + pemText + `*?-END [A-Z0-9 ]*-*|` + pemText + `*))`)},
	// PKCS#8, PKCS#1 or SEC 1 in base64, without the line BEGIN. These are the ways to spell their version field.
	{name: "private-key", marks: []string{"MII", "MIG", "MIH", "MHc", "MC4", "MEE"}, pattern: pattern(start +
		`(M(?:II[\w+/]{2}[AQgw]IBA[AD]|I[GH][\w+/]AgE[AB]|HcCAQEE|C4CAQAw|EECAQAw)[\w+/=]{16,}` +
		`(?:(?:[\s?]|\\+[nr])+[\w+/=]{16,})*)`)},
	// A private member of a JSON Web Key (RFC 7518, section 6).
	{name: "private-key", marks: []string{`"d"`, `"d\`, `"p"`, `"p\`, `"k"`, `"k\`}, pattern: pattern(
		`"(?:d|p|q|dp|dq|qi|k)\\*"[\s?]*:[\s?]*\\*"([\w-]{20,})`)},
	// A PEM file in base64, as a Kubernetes Secret or a kubeconfig has it.
	{name: "private-key", marks: []string{"LS0tLS1CRUdJTi"}, pattern: pattern(`(LS0tLS1CRUdJTi[\w+/=]+)`),
		confirm: func(s string) bool { return strings.Contains(decode(base64.StdEncoding, s), "PRIVATE KEY") }},
}

// Commands put some arguments into lower case, which leaves most of a token readable.
var tokenForms = []form{
	{name: "join-token", marks: []string{"cs1.ey"}, pattern: pattern(`(cs1\.ey[\w-]{6,})`), confirm: notHost},
	{name: "invite", marks: []string{"csf1.ey"}, pattern: pattern(`(csf1\.ey[\w-]{6,})`), confirm: notHost},
	{name: "vault-token", marks: []string{"csv1.", "hvs.", "hvb.", "hvr."}, pattern: pattern(
		`((?:csv1|hv[sbr])\.[\w-]{20,})`), confirm: notHost},
	// Vault's tokens before version 1.10.
	{name: "vault-token", marks: []string{"s."}, pattern: pattern(start + `(s\.[A-Za-z0-9]{24})\b`),
		confirm: notHost},
	{name: "acme-key", marks: []string{ACMEKeyPrefix}, pattern: pattern(`(` + ACMEKeyPrefix + `[\w-]{8,})`)},
	{name: "password", marks: []string{"-cs_X9"}, pattern: pattern(`([A-Z2-7]{26}-cs_X9)`)}, // of a database login
	{name: "token", marks: []string{".eyj"}, pattern: pattern(`(eyj[\w-]{8,}\.eyj[\w.-]*)`)},
	// JSON in base64: a JWT, or a join token or an invite that has lost its prefix.
	{name: "token", marks: []string{"eyJ", "eyA", "ewo"}, pattern: pattern(`(e(?:yJ|yA|wo)[\w-]{16,}(?:\.[\w-]+)*)`),
		confirm: func(s string) bool {
			return !strings.ContainsFunc(decode(base64.RawURLEncoding, s[:16]), func(c rune) bool {
				return c > '~' || c < ' ' && c != '\n' && c != '\t'
			})
		}},
	// The access tokens of Google, GitHub and GitLab.
	{name: "token", marks: []string{"ya29.", "ghp_", "gho_", "ghs_", "github_pat_", "glpat-"}, pattern: pattern(start +
		`((?:ya29\.|gh[pos]_|github_pat_|glpat-)[\w.-]{20,})`)},
	{name: "password", marks: []string{"@"}, pattern: pattern(`://[^\s/:@"\\]*:([^\s/@"\\]+)@`)},
}

// notHost tells a token from the start of a host name such as cs1.eyewitness.example.org.
func notHost(s string) bool {
	return len(s) > 68 || s != strings.ToLower(s) || strings.Contains(s, ".eyj")
}

// decode returns as much as can be decoded.
func decode(e *base64.Encoding, s string) string {
	b, _ := e.DecodeString(s)
	return string(b)
}

// String returns the text with each credential replaced by a note such as [redacted:join-token]. It does not allocate
// if there is none.
func String(s string) string { return apply(tokenForms, apply(keyForms, s)) }

// HasPrivateKey reports whether the text holds a private key.
func HasPrivateKey(s string) bool { return apply(keyForms, s) != s }

// shortest is a length that every credential has, with its context.
const shortest = 12

func apply(forms []form, s string) string {
	if len(s) < shortest {
		return s
	}
	for i := range forms {
		if f := &forms[i]; slices.ContainsFunc(f.marks, func(m string) bool { return strings.Contains(s, m) }) {
			s = f.replace(s)
		}
	}
	return s
}

func (f *form) replace(s string) string {
	var out strings.Builder
	done := 0
	for _, at := range f.pattern().FindAllStringSubmatchIndex(s, -1) {
		found := s[at[2]:at[3]]
		if strings.HasPrefix(found, "[redacted") || f.confirm != nil && !f.confirm(found) {
			continue
		}
		out.WriteString(s[done:at[2]])
		out.WriteString(f.note(found))
		done = at[3]
	}
	if done == 0 {
		return s
	}
	return out.String() + s[done:]
}

// note adds the start of a hash, so that two different values stay different: somebody could give an entry a name that
// looks like a token. A password gets none, because it may be guessable.
func (f *form) note(found string) string {
	if f.name == "password" {
		return "[redacted:password]"
	}
	return fmt.Sprintf("[redacted:%s:%.4x]", f.name, sha256.Sum256([]byte(found)))
}

// Lines returns a writer that applies String to each write, which must be one whole line, as a slog.Handler writes it.
func Lines(w io.Writer) io.Writer { return lines{w} }

type lines struct{ w io.Writer }

func (l lines) Write(p []byte) (int, error) {
	line := strings.TrimSuffix(string(p), "\n")
	clean := String(line)
	if clean == line {
		return l.w.Write(p)
	}
	if _, err := l.w.Write(append([]byte(clean), p[len(line):]...)); err != nil {
		return 0, err
	}
	return len(p), nil
}
