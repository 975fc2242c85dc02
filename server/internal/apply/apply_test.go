package apply

import (
	"errors"
	"io"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/oldtext"
)

// partial is a stream that announces a record, and ends without it.
type partial struct {
	applyStream
	sent bool
}

func (p *partial) Recv() (*adminv1.ApplyRequest, error) {
	if p.sent {
		return nil, io.EOF
	}
	p.sent = true
	return &adminv1.ApplyRequest{Options: &adminv1.ApplyOptions{Records: 1}}, nil
}

func TestDiffsShareOneLimit(t *testing.T) {
	for _, row := range []struct {
		others int64
		dry    bool
		want   error // ErrInvalid: the whole request was read
	}{
		{0, true, identity.ErrInvalid},
		{maxRequestBytes, true, identity.ErrUnavailable},
		{maxRequestBytes, false, identity.ErrInvalid},
	} {
		var s Service
		s.diffBytes.Store(row.others)
		if err := s.serve(&partial{}, row.dry); !errors.Is(err, row.want) || s.diffBytes.Load() != row.others {
			t.Errorf("%+v: %v, and %d bytes are held", row, err, s.diffBytes.Load())
		}
	}
}

func TestInvalidOwnerIsQuotedWithoutItsScope(t *testing.T) {
	err := checkOptions(&adminv1.ApplyOptions{Owner: "a/b@shop"})
	if !errors.Is(err, identity.ErrInvalid) {
		t.Fatalf("got %v, want an invalid owner", err)
	}
	oldtext.OwnerWithScope.Then(`a/b@shop"`).Check(t, err.Error())
}
