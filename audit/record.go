package audit

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"errors"
	"fmt"
	"math"
	"strconv"

	"countersign.io/countersign/identity"
)

// Parse reads one line, with or without its newline. It accepts only the exact bytes that this package writes, so a
// record has one encoding. Errors wrap identity.ErrInvalid.
func Parse(line []byte) (*Record, error) {
	line = bytes.TrimSuffix(line, []byte{'\n'})
	if len(line) >= MaxLine {
		return nil, fmt.Errorf("%w: the line is too long for an audit record (%d bytes, must be less than %d)",
			identity.ErrInvalid, len(line), MaxLine)
	}

	// The comparison at the end rejects duplicate names, so the decoder need not look for them. It does look for
	// unknown names, or a line of another program's log would be reported as a record in another format.
	var r Record
	err := json.Unmarshal(line, &r, jsontext.AllowDuplicateNames(true), json.RejectUnknownMembers(true))
	if err != nil {
		var v struct {
			Version int `json:"v"`
		}
		if json.Unmarshal(line, &v) == nil && v.Version > Version {
			return nil, fmt.Errorf("%w: the audit record has format %d, but this release only reads format %d. Use "+
				"the release that wrote it, or a newer one", identity.ErrInvalid, v.Version, Version)
		}
		return nil, fmt.Errorf("%w: the line is not an audit record: %v", identity.ErrInvalid, err)
	}
	if r.Version != Version {
		return nil, fmt.Errorf("%w: the audit record has format %d, but this release only reads format %d. Use the "+
			"release that wrote it, or a newer one", identity.ErrInvalid, r.Version, Version)
	}
	prev, err := parseHash(r.Prev)
	if err != nil || r.Seq == 0 || r.Action == "" || r.Outcome == "" {
		return nil, fmt.Errorf("%w: the audit record is damaged. A required field (seq, prev, action or outcome) is "+
			"missing or invalid",
			identity.ErrInvalid)
	}
	if r.Seq == math.MaxUint64 { // the next number would wrap around, and a later record would look like a gap
		return nil, fmt.Errorf("%w: the audit record is damaged. Its sequence number (seq) is too large",
			identity.ErrInvalid)
	}
	again := appendBody(appendPrefix(make([]byte, 0, len(line)), r.Seq, &prev), r.Member, &r.Event, r.Checkpoint)
	if !bytes.Equal(again, line) {
		return nil, fmt.Errorf("%w: the audit record is not in the canonical encoding, so it may have been edited or "+
			"reformatted", identity.ErrInvalid)
	}
	return &r, nil
}

// Line is the inverse of Parse. The line of a record that was changed since no longer fits into the hash chain.
func (r *Record) Line() string {
	prev, _ := parseHash(r.Prev) // Parse has checked it
	return string(appendBody(appendPrefix(nil, r.Seq, &prev), r.Member, &r.Event, r.Checkpoint))
}

func parseHash(s string) (h [sha256.Size]byte, err error) {
	if len(s) != 2*len(h) {
		return h, errors.New("not a hash")
	}
	_, err = hex.Decode(h[:], []byte(s))
	return h, err
}

// parsePrefix parses only a line's sequence number and previous hash.
func parsePrefix(line []byte) (seq uint64, prev [sha256.Size]byte, ok bool) {
	rest, ok := bytes.CutPrefix(line, []byte(`{"v":1,"seq":`))
	if !ok {
		return 0, prev, false
	}
	i := bytes.IndexByte(rest, ',')
	if i <= 0 || i > 20 {
		return 0, prev, false
	}
	seq, err := strconv.ParseUint(string(rest[:i]), 10, 64)
	if err != nil || seq == 0 {
		return 0, prev, false
	}
	rest, ok = bytes.CutPrefix(rest[i:], []byte(`,"prev":"`))
	if !ok || len(rest) < 2*sha256.Size+2 || rest[2*sha256.Size] != '"' {
		return 0, prev, false
	}
	if _, err := hex.Decode(prev[:], rest[:2*sha256.Size]); err != nil {
		return 0, prev, false
	}
	return seq, prev, bytes.HasSuffix(line, []byte{'}'})
}

// SignedBytes returns the message that the checkpoint with number seq signs: its position and the previous record's
// hash.
func SignedBytes(member string, seq uint64, prev string) []byte {
	return fmt.Appendf(nil, "countersign audit checkpoint 1\n%s\n%d\n%s\n", member, seq, prev)
}
