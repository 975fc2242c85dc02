package datadir

import (
	"time"

	"countersign.io/countersign/internal/durable"
)

// This file remembers since when a member runs its release, so that a restart neither puts off the rise of the
// feature level nor the reminder of a hold. The replicated state cannot hold that time: the earlier release must still
// read it.
//
// Up to 0.11.0, a member had this file only with cluster.hold_level. Such a release deletes or overwrites the file at
// every start, and so the time begins anew after a rollback, as it must.

const maxHoldFile = 4 << 10

// HoldProgram identifies what the member runs. The time begins anew with each program.
type HoldProgram struct {
	Release string `json:"release"`
	Level   uint32 `json:"level"`
}

type holdFile struct {
	Version int `json:"version"`
	HoldProgram
	Since time.Time `json:"since"`
}

// UpgradedAt returns when this program first ran, and keeps that in the file at path. The time is valid even with an
// error. It is then too late rather than too early, so a failing disk cannot end the time for a rollback.
func UpgradedAt(path string, p HoldProgram, now time.Time) (time.Time, error) {
	var f holdFile
	readable := durable.ReadJSON(path, maxHoldFile, &f, 1) == nil
	if readable && f.HoldProgram == p && !f.Since.IsZero() && !f.Since.After(now) {
		return f.Since, nil
	}
	return now, durable.WriteJSON(path, holdFile{Version: 1, HoldProgram: p, Since: now}, 0o600)
}
