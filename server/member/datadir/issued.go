package datadir

import (
	"encoding/json"
	"fmt"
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
	f := issuedFile{Version: 1, Until: list, CRC32C: *castagnoli(list)}
	if err := durable.WriteJSON(d.File("issued.json"), f, 0o600); err != nil {
		return fmt.Errorf("cannot save the expiry times of issued SVIDs: %w", err)
	}
	return nil
}

// loadIssued returns nil and the reason if the expiries are unknown, as after a restore.
func (d *Dir) loadIssued() (map[string]time.Time, error) {
	var f issuedFile
	path := d.File("issued.json")
	if err := durable.ReadJSON(path, maxStateFile, &f, 1); err != nil {
		return nil, err
	}
	if f.CRC32C != *castagnoli(f.Until) {
		return nil, fmt.Errorf("%s is damaged: the checksum does not match", path)
	}
	until := map[string]time.Time{}
	if err := json.Unmarshal(f.Until, &until); err != nil {
		return nil, fmt.Errorf("%s is damaged: %w", path, err)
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
