// Package certfile reads certificates and keys as people have them: joined by cat where one had no newline at its end,
// with a byte-order mark or in UTF-16, indented, with comments, or as DER. Go's encoding/pem silently skips a block
// that it cannot read, so a missing root would be noticed only when it is needed. This package reports the line.
package certfile

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"regexp"
	"slices"

	"countersign.io/countersign/internal/parse/textfile"
)

// Block is a PEM block and the line that it begins at, from 1 on.
type Block struct {
	*pem.Block
	Line int
}

// Damage is a part of a PEM block that cannot be read.
type Damage struct {
	Line int
	// Passable is set if encoding/pem silently skips the damage and reads on, so that such files are in use.
	Passable bool
	reason   string // empty: a part is missing
}

// Error names the line.
func (d *Damage) Error() string {
	if d.reason != "" {
		return fmt.Sprintf("line %d: %s", d.Line, d.reason)
	}
	return fmt.Sprintf(
		"line %d: a part of a PEM block is missing or damaged. Copy it again, including the BEGIN and END lines",
		d.Line)
}

var (
	begin = regexp.MustCompile(`(?m)(?:^|-----END [A-Z0-9 ]+-----[ \t]*)(-----BEGIN )`)
	// broken matches a line that looks like a certificate's BEGIN or END line but does not parse as one. It ignores
	// lines that are commented out.
	broken = regexp.MustCompile(`(?m)^[^#;/\n]*[-\x{2010}-\x{2015}] ?(BEGIN|END) [A-Z0-9 ]*CERTIFICATE`)
)

// Blocks returns every readable block of the text. If a part is unreadable, it also returns a *Damage for the first of
// the worst faults.
func Blocks(raw []byte) ([]Block, error) {
	if certs, err := x509.ParseCertificates(raw); err == nil && len(certs) > 0 { // DER, as Windows exports it
		var blocks []Block
		for _, c := range certs {
			blocks = append(blocks, Block{&pem.Block{Type: "CERTIFICATE", Bytes: bytes.Clone(c.Raw)}, 1})
		}
		return blocks, nil
	}
	if container := containerOf(raw); container != "" {
		return nil, errors.New(container)
	}
	text := plain(raw)
	defer clear(text) // it may hold a key
	if wrapping := wrappingOf(text); wrapping != "" && !begin.Match(text) {
		return nil, errors.New(wrapping)
	}
	var blocks []Block
	var damage []*Damage
	line := 1
	pass := func(between []byte) { // text outside the blocks
		if at := broken.FindIndex(between); at != nil {
			damage = append(damage, &Damage{Line: line + bytes.Count(between[:at[0]], []byte("\n")), Passable: true})
		}
		line += bytes.Count(between, []byte("\n"))
	}
	starts := begin.FindAllSubmatchIndex(text, -1)
	starts = append(starts, []int{0, 0, len(text)})
	pass(text[:starts[0][2]])
	last := 0 // how many elements of damage precede the last block
	for i := range starts[:len(starts)-1] {
		all := text[starts[i][2]:starts[i+1][2]]
		b, rest := pem.Decode(all)
		if b == nil {
			damage = append(damage, &Damage{Line: line, reason: wrappingOf(all)})
			line += bytes.Count(all, []byte("\n"))
			continue
		}
		for _, d := range damage[last:] {
			d.Passable = true
		}
		if b.Type == "X509 CERTIFICATE" { // the label before RFC 7468
			b.Type = "CERTIFICATE"
		}
		if reason := conversions[b.Type]; reason != "" {
			damage = append(damage, &Damage{Line: line, reason: reason})
		} else if b.Type != "CERTIFICATE" || whole(b.Bytes) {
			blocks = append(blocks, Block{b, line})
		} else {
			damage = append(damage, &Damage{Line: line})
		}
		last = len(damage)
		line += bytes.Count(all[:len(all)-len(rest)], []byte("\n"))
		pass(rest)
	}
	if len(damage) == 0 {
		return blocks, nil
	}
	return blocks, damage[max(0, slices.IndexFunc(damage, func(d *Damage) bool { return !d.Passable }))]
}

// plain returns a copy of the text without indentation and without byte-order marks, which cat leaves in the middle.
// PEM is ASCII, so dropping the zero bytes also reads a file that joins parts in UTF-8 and UTF-16.
func plain(raw []byte) []byte {
	text := make([]byte, 0, len(raw))
	for _, b := range raw {
		if b != 0 && b != 0xfe && b != 0xff { // the last two are the mark of UTF-16, and never occur in UTF-8
			text = append(text, b)
		}
	}
	defer clear(text)
	lines, _ := textfile.Decode(text) // it fails only for the bytes that were dropped
	defer clear(lines)
	out := make([]byte, 0, len(lines))
	for line := range bytes.Lines(lines) {
		for part := range bytes.SplitSeq(bytes.TrimLeft(line, " \t\u00a0\ufeff"), []byte("\ufeff")) {
			out = append(out, part...)
		}
	}
	return out
}

// Passing drops an error of Blocks for damage that encoding/pem skips, so that files in use keep working. The caller
// should report that damage elsewhere.
func Passing(blocks []Block, err error) ([]Block, error) {
	if d := (*Damage)(nil); errors.As(err, &d) && d.Passable && len(blocks) > 0 {
		return blocks, nil
	}
	return blocks, err
}

// whole reports whether der has the length that its header declares, which shows that no line is missing.
func whole(der []byte) bool {
	var v asn1.RawValue
	rest, err := asn1.Unmarshal(der, &v)
	return err == nil && len(rest) == 0
}

// Clean returns only the certificates of the text, as canonical PEM. An error means that some are missing from the
// result.
func Clean(raw []byte) ([]byte, error) {
	blocks, err := Blocks(raw)
	out := encode(blocks)
	if len(out) == 0 {
		err = whyNone(blocks, err)
	}
	return out, err
}

// Portable returns the text in a form in which encoding/pem finds all its certificates, for a library or an older
// member to read. That is raw itself if possible. An error means that some certificates are missing from the result.
func Portable(raw []byte) ([]byte, error) {
	all, err := Clean(raw)
	var found []Block
	for b, rest := pem.Decode(raw); b != nil; b, rest = pem.Decode(rest) {
		found = append(found, Block{Block: b})
	}
	if bytes.Equal(encode(found), all) {
		return raw, err
	}
	return all, err
}

func encode(blocks []Block) []byte {
	var out bytes.Buffer
	for _, b := range blocks {
		if b.Type == "CERTIFICATE" {
			out.Write(pem.EncodeToMemory(&pem.Block{Type: b.Type, Bytes: b.Bytes}))
		}
	}
	return out.Bytes()
}

// Pool returns the certificates of the text. It skips damaged ones, and those that Go cannot parse, which some system
// bundles contain.
func Pool(raw []byte) (*x509.CertPool, error) {
	certs, err := Clean(raw)
	pool := x509.NewCertPool()
	if pool.AppendCertsFromPEM(certs) { // unlike AddCert, it does not keep them parsed
		return pool, nil
	}
	if err == nil {
		_, err = Parse(raw)
	}
	return nil, cmp.Or(err, whyNone(nil, nil))
}

// PoolOf returns a pool of the certificates.
func PoolOf(certs []*x509.Certificate) *x509.CertPool {
	pool := x509.NewCertPool()
	for _, c := range certs {
		pool.AddCert(c)
	}
	return pool
}

// PEM encodes certificates that are in DER.
func PEM(certs [][]byte) (text []byte) {
	for _, der := range certs {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	return text
}
