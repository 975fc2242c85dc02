package audit

import (
	"context"
	"encoding/hex"
	"errors"

	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/identity"
)

// Head returns the newest record that is durable in the files, which no crash can take back, and a channel that is
// closed once there is a newer one. The head is zero until this run has written a record.
func (l *Log) Head() (anchor.Head, <-chan struct{}) {
	if l.files == nil {
		return anchor.Head{}, nil
	}
	changed := l.durable.Changed()
	l.mu.Lock()
	h := l.synced
	l.mu.Unlock()
	if h.seq == 0 {
		return anchor.Head{}, changed
	}
	return anchor.Head{Seq: h.seq, Hash: hex.EncodeToString(h.hash[:]), Time: l.cfg.Now()}, changed
}

// Holds reports whether the files still have a head's record, or say that retention removed it. It does not check the
// chain around that record: Verifier does.
func (l *Log) Holds(ctx context.Context, h anchor.Head) (held bool, err error) {
	if l.files == nil {
		return false, errNoFiles
	}
	enough := errors.New("one record is enough")
	q := Query{Cursor: &Cursor{Sequence: h.Seq - 1}}
	err = l.Query(ctx, q, func(line []byte) error {
		held = Hash(line) == h.Hash
		return enough
	})
	if held {
		return true, nil
	}
	if damaged := errors.Is(err, identity.ErrInvalid); err != nil && !errors.Is(err, enough) && !damaged {
		return false, err
	}
	files, err := listFiles(l.files.dir)
	if err != nil || len(files) == 0 || files[0] <= h.Seq {
		return false, err
	}
	upTo, err := l.newReader(ctx, &Filter{}).retentionEnd()
	return upTo >= h.Seq, err
}
