// Package levelhold remembers since when a member holds the cluster's level, so that a restart does not put off the
// reminder of countersign check. The replicated state cannot hold that time: the earlier release must still read it.
package levelhold

import (
	"os"
	"time"

	"countersign.io/countersign/internal/durable"
)

const maxFile = 4 << 10

// Program identifies what the member runs. The hold's age begins anew with each program.
type Program struct {
	Release string `json:"release"`
	Level   uint32 `json:"level"`
}

type file struct {
	Version int `json:"version"`
	Program
	Since time.Time `json:"since"`
}

// Since returns when this program first ran with the hold, or zero if hold is false, and keeps that in the file at
// path. The time is valid even with an error, so that a failing disk cannot end the hold.
func Since(path string, hold bool, p Program, now time.Time) (time.Time, error) {
	if !hold {
		return time.Time{}, os.RemoveAll(path)
	}
	var f file
	readable := durable.ReadJSON(path, maxFile, &f, 1) == nil
	if readable && f.Program == p && !f.Since.IsZero() && !f.Since.After(now) {
		return f.Since, nil
	}
	return now, durable.WriteJSON(path, file{Version: 1, Program: p, Since: now}, 0o600)
}
