package datadir

import (
	"os"
	"time"

	"countersign.io/countersign/internal/durable"
)

// This file remembers since when a member holds the cluster's level, so that a restart does not put off the
// reminder of countersign check. The replicated state cannot hold that time: the earlier release must still read it.

const maxHoldFile = 4 << 10

// HoldProgram identifies what the member runs. The hold's age begins anew with each program.
type HoldProgram struct {
	Release string `json:"release"`
	Level   uint32 `json:"level"`
}

type holdFile struct {
	Version int `json:"version"`
	HoldProgram
	Since time.Time `json:"since"`
}

// HoldSince returns when this program first ran with the hold, or zero if hold is false, and keeps that in the file at
// path. The time is valid even with an error, so that a failing disk cannot end the hold.
func HoldSince(path string, hold bool, p HoldProgram, now time.Time) (time.Time, error) {
	if !hold {
		return time.Time{}, os.RemoveAll(path)
	}
	var f holdFile
	readable := durable.ReadJSON(path, maxHoldFile, &f, 1) == nil
	if readable && f.HoldProgram == p && !f.Since.IsZero() && !f.Since.After(now) {
		return f.Since, nil
	}
	return now, durable.WriteJSON(path, holdFile{Version: 1, HoldProgram: p, Since: now}, 0o600)
}
