// Package epoch tells the histories of one cluster apart, like PostgreSQL's timelines.
//
// A restore, a recovery or a return to a snapshot discards the end of the cluster's history, which agents may have
// seen. Members cannot tell such a return from a restart or a pause, so each of these begins an epoch. An epoch records
// where the history before it ended. Whatever an agent has seen beyond that point is lost.
//
// docs/dev/EPOCHS.md has the whole design.
package epoch

import (
	"sort"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// Max is how many of the latest epochs the state keeps.
const Max = 256

// Position is a point in a history. A member must read the revision before the sequence: with a revision of a later
// epoch, a position would look lost.
type Position struct {
	Sequence uint64 `json:"sequence"` // of the bundle
	Revision uint64 `json:"revision"` // a log index
}

// Before orders positions, also those of different histories.
func (p Position) Before(o Position) bool {
	return p.Sequence < o.Sequence || (p.Sequence == o.Sequence && p.Revision < o.Revision)
}

func (p Position) within(end Position) bool {
	return p.Sequence <= end.Sequence && p.Revision <= end.Revision
}

// Cause says why an epoch began. The state stores its text.
type Cause string

// The causes.
const (
	First    Cause = "first" // the cluster has reached featurelevel.Epochs; this is no break, so the sequence stays
	Restart  Cause = "restart"
	Pause    Cause = "pause"
	Recovery Cause = "recovery"
	Restore  Cause = "restore"
	Rebuild  Cause = "rebuild"  // a member has discarded a state that differed from the others'
	Rollback Cause = "rollback" // an agent is ahead of the whole cluster
)

// Discards reports whether an epoch with this cause is known to discard changes, so that a loss is no surprise.
func (c Cause) Discards() bool { return c == Recovery || c == Restore || c == Rebuild }

// Epoch is a stretch of history without a break.
type Epoch struct {
	Cause    Cause     `json:"cause"`
	At       time.Time `json:"at,omitzero"` // zero: the members did not agree on the time
	Previous Position  `json:"previous"`    // the last one before the break
	Start    Position  `json:"start"`
	Loss     Loss      `json:"loss,omitzero"` // the first report of something beyond Previous
}

// Loss is an agent's report of a position that is lost.
type Loss struct {
	Agent string    `json:"agent"`
	Seen  Position  `json:"seen"`
	At    time.Time `json:"at"`
}

// Break asks for a new epoch. It is the data of a replicated command.
type Break struct {
	Cause Cause     `json:"cause"`
	At    time.Time `json:"at,omitzero"` // see Epoch
	// The highest sequence and mark of the lost history, if they are known.
	Sequence uint64          `json:"sequence,omitempty"`
	Mark     revocation.Mark `json:"mark,omitempty"`
	Loss     Loss            `json:"loss,omitzero"`
}

// markJump passes the revocations that may be lost, if no clock does. It is less than the sequence's least jump, so
// that marks do not outrun the sequence.
const markJump = identity.RecoveredBy / 2

// Raise returns the sequence and the mark with which the epoch starts, given the present ones. Both go by the time,
// which is the only thing that a snapshot does not take back.
func (b Break) Raise(sequence uint64, mark revocation.Mark) (uint64, revocation.Mark) {
	if b.Cause == First {
		return sequence, max(mark, revocation.MarkOfSequence(revocation.SequenceAt(b.At)))
	}
	sequence = max(max(sequence, b.Sequence)+identity.RecoveredBy, revocation.SequenceAt(b.At))
	return sequence, max(max(mark, b.Mark)+markJump, revocation.MarkOfSequence(sequence))
}

// History is a state's epochs and its end, as of one revision.
type History struct {
	Epochs []Epoch // the oldest first; nobody may change them
	Now    Position
	Mark   revocation.Mark // the present one; zero below featurelevel.Epochs
}

// Fate says what has become of a position.
type Fate string

// The fates.
const (
	Kept Fate = "kept" // it is part of this history
	Lost Fate = "lost"
	// Ahead means that this member cannot tell yet. Either it lags, or the position is lost and no epoch has begun.
	Ahead Fate = "ahead"
	// Unknown means that the position is older than all epochs on record.
	Unknown Fate = "unknown"
)

// Judge returns the fate of a position. With Lost, it also returns the epoch that has replaced it.
func (h History) Judge(p Position) (Fate, Epoch) {
	if p.Sequence == 0 || len(h.Epochs) == 0 {
		return Unknown, Epoch{}
	}
	i := sort.Search(len(h.Epochs), func(i int) bool { return h.Epochs[i].Start.Sequence > p.Sequence })
	if i == len(h.Epochs) {
		if p.within(h.Now) {
			return Kept, Epoch{}
		}
		return Ahead, Epoch{}
	}
	switch next := h.Epochs[i]; {
	case !p.within(next.Previous):
		return Lost, next
	case i == 0 && p.Sequence < next.Previous.Sequence:
		return Unknown, Epoch{}
	}
	return Kept, Epoch{}
}
