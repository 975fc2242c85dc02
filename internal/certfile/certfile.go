// Package certfile reads PEM files with certificates as people make them: joined by cat where one had no newline at its
// end, with a byte-order mark or in UTF-16, indented, with comments. Go's encoding/pem silently skips a block that it
// cannot read, so a missing root would be noticed only when it is needed. This package reports the line.
package certfile

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"regexp"
	"slices"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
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
}

// Error names the line.
func (d *Damage) Error() string {
	return fmt.Sprintf(
		"line %d: a part of a PEM block is missing or damaged: copy it again, with its lines BEGIN and END", d.Line)
}

var (
	newline = regexp.MustCompile(`\r\n?`)
	indent  = regexp.MustCompile(`(?m)^[ \t]+`)
	begin   = regexp.MustCompile(`(?m)(?:^|-----END [A-Z0-9 ]+-----[ \t]*)(-----BEGIN )`)
	// broken matches a line that looks like a certificate's BEGIN or END line but does not parse as one. It ignores
	// lines that are commented out.
	broken = regexp.MustCompile(`(?m)^[^#;/\n]*[-\x{2010}-\x{2015}] ?(BEGIN|END) [A-Z0-9 ]*CERTIFICATE`)
)

// Blocks returns every readable block of the text. If a part is unreadable, it also returns a *Damage for the first of
// the worst faults.
func Blocks(raw []byte) ([]Block, error) {
	text, _, err := transform.Bytes(unicode.BOMOverride(transform.Nop), raw)
	if err != nil {
		return nil, fmt.Errorf("it is not text: %w", err)
	}
	text = indent.ReplaceAll(newline.ReplaceAll(text, []byte("\n")), nil)
	var blocks []Block
	var damage []*Damage
	line := 1
	pass := func(between []byte) { // text outside the blocks
		if at := broken.FindIndex(between); at != nil {
			damage = append(damage, &Damage{line + bytes.Count(between[:at[0]], []byte("\n")), true})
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
			damage = append(damage, &Damage{Line: line})
			line += bytes.Count(all, []byte("\n"))
			continue
		}
		for _, d := range damage[last:] {
			d.Passable = true
		}
		if b.Type != "CERTIFICATE" || whole(b.Bytes) {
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
	if err == nil && len(out) == 0 {
		err = errNone
	}
	return out, err
}

var errNone = errors.New("it holds no PEM certificate")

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
	if pool.AppendCertsFromPEM(certs) {
		return pool, nil
	}
	if err == nil {
		err = errNone
	}
	return nil, err
}

// KeyPair is tls.X509KeyPair with this package's tolerant parsing. It skips damaged certificates of the chain.
func KeyPair(cert, key []byte) (tls.Certificate, error) {
	chain, damage := Clean(cert)
	if len(chain) == 0 {
		return tls.Certificate{}, fmt.Errorf("the certificate's file: %w", damage)
	}
	pair, err := tls.X509KeyPair(chain, TrimMark(key))
	if err != nil && damage != nil { // it may be the key's own certificate that is missing
		err = fmt.Errorf("%w (the certificate's file: %w)", err, damage)
	}
	return pair, err
}

// TrimMark returns a private key's text without the byte-order mark of an editor. It does not copy, so clearing the
// argument also clears the result.
func TrimMark(key []byte) []byte { return bytes.TrimPrefix(key, []byte("\ufeff")) }
