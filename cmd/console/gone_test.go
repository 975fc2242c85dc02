package console

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
)

func TestPageOfAGoneRecordSaysWhenItEnded(t *testing.T) {
	for path, noun := range map[string]string{"entry": "entry", "rule": "intention"} {
		created := func(expiry string) *adminv1.Event {
			return &adminv1.Event{Action: "admin.create_" + noun, Details: map[string]string{
				"after": `{"records":[{"expires_at":"` + expiry + `"}]}`,
			}}
		}
		deleted := &adminv1.Event{Action: "admin.delete_" + noun, Time: timestamppb.New(time.Unix(60, 0))}

		for want, event := range map[string]*adminv1.Event{
			"This " + noun + " expired at 2020-01-31T12:00:00Z":     created("2020-01-31T12:00:00Z"),
			"This " + noun + " was deleted at 1970-01-01T00:01:00Z": deleted,
			"Not found. The recent audit records do not say":        created("2999-01-31T12:00:00Z"),
		} {
			event.Outcome, event.Subjects = "ok", []string{"X"}
			got := pageViewer(t)(func(_ string, _, res proto.Message) error {
				switch res := res.(type) {
				case *adminv1.Entry, *meshv1.Intention:
					return status.Error(codes.NotFound, "there is no such record")
				case *adminv1.ListEventsResponse:
					res.Events, res.Gaps = []*adminv1.Event{event}, []string{"member m2 did not answer"}
				}
				return nil
			}, link(path, "id", "X")).with("class", "failure")

			if len(got) != 1 || !strings.Contains(nodeText(got[0]), want) {
				t.Fatalf("the page %s has %d failures, want one that says %q", path, len(got), want)
			}
			wantTexts(t, nodeText(got[0]), "member m2 did not answer")
		}
	}
}
