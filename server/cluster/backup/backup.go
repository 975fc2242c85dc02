// Package backup reads and writes the file from which a cluster is restored: the keyring and a snapshot of the state,
// sealed together. It does not interpret the snapshot.
//
// A file has this layout, with big-endian integers:
//
//	"countersign-backup\n"
//	header length uint32, header (JSON, readable by anybody), CRC-32C of all before uint32
//	wrapped length uint16, the file key wrapped under the backup key, CRC-32C of this block uint32
//	chunks: each 16384 bytes of the payload (the last one 1 to 16384) sealed with AES-256-GCM under the file key
//
// and the payload is
//
//	keyring length uint32, keyring (see seal.Keyring.Plain), the state's snapshot to the end
//
// Every future format keeps this layout up to the header's checksum, so that a release can identify a newer file. The
// checksums only distinguish damage from a wrong key. Protection against tampering comes from the key wrapping, whose
// additional data is the header's hash, and from the chunks. A chunk's nonce is its number and a last-chunk flag, and
// its additional data is the hash of everything before the first chunk. So no chunk can be altered, dropped,
// duplicated, moved or copied from another file. The header holds the payload's length, so truncation is detected even
// without the key.
//
// The file key is random, used for one file and never stored, so counter nonces are safe. Anyone with the
// backup key and the file controls the trust domain.
//
// Format 2 differs only in its chunks. Each begins with a random nonce of 12 bytes, and the chunk's number and flag are
// appended to its additional data instead. It is written under GODEBUG=fips140=only, which forbids encrypting with a
// nonce of the caller's choice. Both formats are read in every mode.
package backup

import (
	"context"
	"crypto/fips140"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/seal"
)

// Format is the format version that this release writes by default. Every release reads it.
const Format = 1

// formatFIPS is the format with random nonces, and the newest that this release reads.
const formatFIPS = 2

// maxKeyring is above the largest keyring that package seal makes: 1000 keys of 36 bytes.
const maxKeyring = 64 << 10

// Header is the unencrypted description of a backup.
type Header struct {
	Format      int       `json:"format"`
	TrustDomain string    `json:"trust_domain"`
	Member      string    `json:"member"`  // the member that made the backup
	Version     string    `json:"version"` // of the release that made it
	Level       uint32    `json:"level"`   // the cluster's level, which a release must support to read the state
	CreatedAt   time.Time `json:"created_at"`
	Revision    uint64    `json:"revision"`  // of the state
	Confirmed   bool      `json:"confirmed"` // a leader confirmed that the state held every acknowledged write
	Size        int64     `json:"size"`      // of the payload, in bytes
	Key         string    `json:"key"`       // URI of the key that opens it
}

// FileSize returns the size of the whole file, given the offset of its first chunk.
func (h *Header) FileSize(chunks int64) int64 {
	return chunks + h.Size + (h.Size+chunkBytes-1)/chunkBytes*int64(chunkOverhead(h.Format))
}

// validate validates the fields that every reader relies on. The error names the field.
func (h *Header) validate() error {
	td, err := spiffeid.TrustDomainFromString(h.TrustDomain)
	switch {
	case err != nil || td.Name() != h.TrustDomain:
		return fmt.Errorf("trust_domain %q is not a valid trust domain name", h.TrustDomain)
	case h.Member == "" || len(h.Member) > 255:
		return fmt.Errorf("the member name in the backup's header has %d bytes, expected 1 to 255", len(h.Member))
	case len(h.Version) > 255:
		return fmt.Errorf("the version string in the backup's header is too long (%d bytes, the limit is 255)",
			len(h.Version))
	case h.CreatedAt.IsZero():
		return errors.New("created_at is missing")
	case h.Size < 5 || h.Size > 1<<50:
		return fmt.Errorf("the size %d is out of range", h.Size)
	case h.Key == "" || len(h.Key) > 4096:
		return fmt.Errorf("the URI of the backup's encryption key has %d bytes, expected 1 to 4096", len(h.Key))
	}
	return nil
}

// DamageError reports that the bytes [From, To) of a backup are damaged. If From equals To, the file is truncated or
// has extra bytes at that offset. It wraps identity.ErrInvalid.
type DamageError struct {
	From, To int64
	Reason   string
}

// Error names the bytes.
func (e *DamageError) Error() string {
	if e.To > e.From+1 {
		return fmt.Sprintf("the backup is damaged in bytes %d to %d: %s. Use another backup", e.From, e.To-1, e.Reason)
	}
	return fmt.Sprintf("the backup is damaged at byte %d: %s. Use another backup", e.From, e.Reason)
}

// Unwrap makes it an identity.ErrInvalid.
func (e *DamageError) Unwrap() error { return identity.ErrInvalid }

// Save writes a backup to w. state writes the snapshot, which must have exactly stateBytes bytes: it is counted before,
// because the header says how long the file is. Save sets the header's Format, Size and Key. It does not retain the
// keyring.
func Save(ctx context.Context, w io.Writer, kek seal.KEK, h Header, keyring *seal.Keyring, stateBytes int64,
	state func(io.Writer) error) error {
	plain := keyring.Plain()
	defer clear(plain)
	h.Format, h.Key = Format, kek.URI()
	if fips140.Enforced() {
		h.Format = formatFIPS
	}
	h.Size = 4 + int64(len(plain)) + stateBytes
	out, err := newWriter(ctx, w, kek, h)
	if err != nil {
		return fmt.Errorf("making a backup: %w", err)
	}
	defer out.clear()
	if _, err := out.Write(binary.BigEndian.AppendUint32(nil, uint32(len(plain)))); err != nil {
		return fmt.Errorf("writing the backup: %w", err)
	}
	if _, err := out.Write(plain); err != nil {
		return fmt.Errorf("writing the backup: %w", err)
	}
	if err := state(out); err != nil {
		return fmt.Errorf("writing the backup: %w", err)
	}
	if err := out.close(); err != nil {
		return fmt.Errorf("writing the backup: %w", err)
	}
	return nil
}

// Backup is a backup being read.
type Backup struct {
	Header  Header
	Keyring *seal.Keyring
	// State reads the snapshot. Every byte that it returns is authenticated, but only io.EOF proves that the file is
	// complete. Its errors are *DamageError or read errors.
	State io.Reader
}

// Open reads the start of a backup. Its errors wrap *DamageError if the file is damaged, and seal.ErrOpen if kek is the
// wrong key. It refuses a backup of any trust domain but td, unless td is zero.
func Open(ctx context.Context, r io.Reader, kek seal.KEK, td spiffeid.TrustDomain) (*Backup, error) {
	in := &countingReader{r: r}
	p, err := readPreamble(in)
	if err != nil {
		return nil, err
	}
	if !td.IsZero() && p.header.TrustDomain != td.Name() {
		return nil, fmt.Errorf(
			"%w: the backup belongs to trust domain %q, not %q. Use a backup of this trust domain, or correct "+
				"trust_domain in the configuration",
			identity.ErrPrecondition, p.header.TrustDomain, td.Name())
	}
	body, err := p.open(ctx, in, kek)
	if err != nil {
		return nil, err
	}
	plain, err := readKeyring(body)
	defer clear(plain)
	if err != nil {
		return nil, err
	}
	keyring, err := seal.ParseKeyring(plain)
	if err != nil {
		return nil, fmt.Errorf("%w: reading the backup's keyring: %w", identity.ErrInvalid, err)
	}
	return &Backup{Header: p.header, Keyring: keyring, State: body}, nil
}

func readKeyring(body *reader) ([]byte, error) {
	var n [4]byte
	if _, err := io.ReadFull(body, n[:]); err != nil {
		return nil, shortPayloadError(err)
	}
	length := binary.BigEndian.Uint32(n[:])
	if length > maxKeyring {
		return nil, fmt.Errorf("%w: the backup's list of encryption keys is too large for this release (%d bytes, "+
			"the limit is %d). Use the release that made the backup",
			identity.ErrInvalid, length, maxKeyring)
	}
	plain := make([]byte, length)
	if _, err := io.ReadFull(body, plain); err != nil {
		return plain, shortPayloadError(err)
	}
	return plain, nil
}

// shortPayloadError returns the error for a payload that is authentic but too short.
func shortPayloadError(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w: the backup was written incorrectly, and the encryption keys stored in it are "+
			"incomplete. Use another backup",
			identity.ErrInvalid)
	}
	return err
}

// ReadHeader returns the header and the offset of the first chunk. It needs no key, so only a checksum protects the
// result.
func ReadHeader(r io.Reader) (h Header, chunks int64, err error) {
	p, err := readPreamble(&countingReader{r: r})
	if err != nil {
		return Header{}, 0, err
	}
	return p.header, p.end, nil
}

// countingReader is a reader that counts its bytes.
type countingReader struct {
	r io.Reader
	n int64
}

func (c *countingReader) Read(p []byte) (int, error) {
	n, err := c.r.Read(p)
	c.n += int64(n)
	return n, err
}
