package admin

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func TestOnlyABlockInForceShowsItsTime(t *testing.T) {
	future, past := timestamppb.New(time.Now().Add(time.Hour)), timestamppb.New(time.Now().Add(-time.Hour))
	for until, want := range map[*timestamppb.Timestamp]string{nil: "-", past: "ended", future: timeCell(future)} {
		if got := blockCell(&adminv1.Revocation{BlockedUntil: until}); got != want {
			t.Errorf("blocked until %v: got %q, want %q", until, got, want)
		}
	}
}
