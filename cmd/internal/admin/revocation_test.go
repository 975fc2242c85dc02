package admin

import (
	"slices"
	"strings"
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

func TestReportAsksToReplaceNoLogin(t *testing.T) {
	var replace, logins []string
	for _, row := range taskRows(&adminv1.RevocationReport{
		Secrets: []string{"database/shop", "shop/key"}, ReadableSecrets: []string{"database/pay", "databases"},
	}) {
		switch row[0] {
		case "replace secret":
			replace = append(replace, row[1])
		case "database logins":
			logins = append(logins, row[1])
		}
	}
	if want := []string{"shop/key", "databases (may have been read)"}; !slices.Equal(replace, want) {
		t.Errorf("the report asks to replace %q, want %q", replace, want)
	}
	if len(logins) != 1 || !strings.HasPrefix(logins[0], "shop, pay: ") {
		t.Errorf("the report says %q of logins, want one row for shop and pay", logins)
	}
}
