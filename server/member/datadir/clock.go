package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"time"

	"countersign.io/countersign/internal/durable"
)

// clockFile is clock.json: the time when this member last ran. It reveals a clock that is wrong after a start.
type clockFile struct {
	Version int       `json:"version"`
	Seen    time.Time `json:"seen"`
}

func (d *Dir) SaveTime(t time.Time) error {
	if err := durable.WriteJSON(d.File("clock.json"), clockFile{Version: 1, Seen: t}, 0o600); err != nil {
		return fmt.Errorf("saving the time: %w", err)
	}
	return nil
}

// LastSeen returns the last time given to SaveTime. If that is unknown it returns zero, and the clock is trusted as at
// the first start.
func (d *Dir) LastSeen(log *slog.Logger) time.Time {
	var f clockFile
	err := durable.ReadJSON(d.File("clock.json"), maxStateFile, &f, 1, durable.OrOlder)
	if errors.Is(err, fs.ErrNotExist) {
		return time.Time{}
	}
	if err != nil {
		log.Warn("cannot read when this member last ran, so it cannot detect whether its clock was changed meanwhile",
			"file", d.File("clock.json"), "error", err)
		return time.Time{}
	}
	return f.Seen
}
