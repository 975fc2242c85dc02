package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/store"
)

// authoritiesFile is authorities.json. It holds the trust that a member uses while its state is missing or older. Its
// keys are sealed, as in the log. The first release reads and writes only the authorities and their checksum.
type authoritiesFile struct {
	Version     int             `json:"version"`
	Authorities json.RawMessage `json:"authorities"`
	CRC32C      *uint32         `json:"crc32c,omitempty"` // of Authorities
	Known       json.RawMessage `json:"known,omitempty"`  // a store.Known without its authorities
	KnownCRC32C *uint32         `json:"known_crc32c,omitempty"`
}

// maxKnownFile has room for tens of thousands of authorities. A revoked one stays until its certificate expires.
const maxKnownFile = 256 << 20

const damagedAuthorities = "authorities.json.damaged"

func castagnoli(b []byte) *uint32 {
	sum := crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli))
	return &sum
}

// KnownFrom derives the known trust from authorities alone. Its revision is the highest among them.
func KnownFrom(authorities []identity.Authority) store.Known {
	k := store.Known{Level: 1, Authorities: authorities}
	for _, a := range authorities {
		k.Revision, k.Sequence = max(k.Revision, a.Revision), max(k.Sequence, a.Sequence)
	}
	return k
}

func (d *Dir) SaveKnown(k store.Known) error {
	authorities, err := json.Marshal(k.Authorities)
	if err != nil {
		return fmt.Errorf("encoding the authorities: %w", err)
	}
	k.Authorities = nil
	rest, err := json.Marshal(k)
	if err != nil {
		return fmt.Errorf("encoding authorities.json: %w", err)
	}
	f := authoritiesFile{
		Version: 1, Authorities: authorities, CRC32C: castagnoli(authorities), Known: rest,
		KnownCRC32C: castagnoli(rest),
	}
	if err := durable.WriteJSON(d.File("authorities.json"), f, 0o600); err != nil {
		return fmt.Errorf("saving the authorities: %w", err)
	}
	return nil
}

// LoadKnown reads the saved trust, which is empty until the member has seen an authority. It moves a damaged file
// aside: the state has the same data or will get it from a leader, and meanwhile peers recognize this member by its
// lasting key.
func (d *Dir) LoadKnown(warn func(msg string, args ...any)) (store.Known, error) {
	path := d.File("authorities.json")
	raw, err := durable.ReadPrivateFile(path, maxKnownFile)
	if errors.Is(err, fs.ErrNotExist) {
		return store.Known{}, nil
	}
	if err != nil {
		return store.Known{}, fmt.Errorf("reading the authorities: %w", err)
	}
	k, err := parseKnown(raw)
	if errors.Is(err, durable.ErrNewer) {
		return store.Known{}, fmt.Errorf("%w: %s: %w", identity.ErrInvalid, path, err)
	}
	if err != nil {
		aside := d.File(damagedAuthorities)
		warn("authorities.json cannot be read; continuing without it", "moved_to", aside, "error", err)
		if err := os.Rename(path, aside); err != nil {
			return store.Known{}, fmt.Errorf("renaming the damaged authorities.json: %w", err)
		}
	}
	return k, nil
}

func parseKnown(raw []byte) (store.Known, error) {
	var f authoritiesFile
	if err := durable.DecodeJSON(raw, &f, 1); err != nil {
		return store.Known{}, err
	}
	if f.CRC32C == nil || *f.CRC32C != *castagnoli(f.Authorities) ||
		f.KnownCRC32C != nil && *f.KnownCRC32C != *castagnoli(f.Known) {
		return store.Known{}, errors.New("the checksum does not match")
	}
	var authorities []identity.Authority
	if err := json.Unmarshal(f.Authorities, &authorities); err != nil {
		return store.Known{}, err
	}
	if f.Known == nil {
		return KnownFrom(authorities), nil
	}
	var k store.Known
	if err := json.Unmarshal(f.Known, &k); err != nil {
		return store.Known{}, err
	}
	k.Authorities = authorities
	return k, nil
}
