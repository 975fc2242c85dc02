package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"log/slog"
	"time"

	"countersign.io/countersign/internal/durable"
)

// issuedFile is issued.json. For each authority it holds the latest expiry of anything that this member signed under
// it. A rotation does not revoke the authority before then. The file holds no secret.
type issuedFile struct {
	Version int             `json:"version"`
	Until   json.RawMessage `json:"until"`
	CRC32C  uint32          `json:"crc32c"` // of Until
}

func (d *Dir) SaveIssued(until map[string]time.Time) error {
	list, err := json.Marshal(until)
	if err != nil {
		return fmt.Errorf("cannot encode the contents of issued.json (%w). This is a bug in Countersign", err)
	}
	raw, err := json.Marshal(issuedFile{
		Version: 1, Until: list, CRC32C: crc32.Checksum(list, crc32.MakeTable(crc32.Castagnoli)),
	})
	if err != nil {
		return fmt.Errorf("cannot encode the contents of issued.json (%w). This is a bug in Countersign", err)
	}
	if err := durable.WriteFile(d.File("issued.json"), raw, 0o600); err != nil {
		return fmt.Errorf("cannot save the expiry times of issued SVIDs: %w", err)
	}
	return nil
}

// loadIssued returns nil and the reason if the expiries are unknown, as after a restore.
func (d *Dir) loadIssued() (map[string]time.Time, error) {
	raw, err := durable.ReadPrivateFile(d.File("issued.json"), maxStateFile)
	if err != nil {
		return nil, err
	}
	if err := durable.Newer(raw, 1); err != nil {
		return nil, fmt.Errorf("%s: %w", d.File("issued.json"), err)
	}
	var f issuedFile
	until := map[string]time.Time{}
	err = json.Unmarshal(raw, &f)
	switch {
	case err != nil:
	case f.Version != 1:
		err = fmt.Errorf("unknown format version %d", f.Version)
	case f.CRC32C != crc32.Checksum(f.Until, crc32.MakeTable(crc32.Castagnoli)):
		err = errors.New("the checksum does not match")
	default:
		err = json.Unmarshal(f.Until, &until)
	}
	if err != nil {
		return nil, fmt.Errorf("%s is damaged: %w", d.File("issued.json"), err)
	}
	return until, nil
}

// IssuedUntil returns the saved expiries. If they are unknown it warns and returns nil, and a rotation waits for
// anything that the member may have signed.
func (d *Dir) IssuedUntil(log *slog.Logger) map[string]time.Time {
	until, err := d.loadIssued()
	if err != nil {
		log.Warn("no record of when this member's issued SVIDs expire (normal after a restore); a root rotation will "+
			"wait for the longest possible SVID lifetime",
			"error", err)
	}
	return until
}
