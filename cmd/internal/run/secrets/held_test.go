package secrets

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/workloadapi/secrets"
)

func numbered(name string, number uint64, text string) *secretv1.Update {
	u := value(name, text)
	u.Secret.Version, u.Secret.Id = number, fmt.Sprint("id", number)
	return u
}

// heldSupply is a Supply whose steps the test takes, in the order of Supply.keep.
type heldSupply struct {
	*Supply
	t *testing.T
}

func startHeld(t *testing.T, f Flags, first *secretv1.Update) heldSupply {
	s, _, _, err := start(t, f, first)
	if err != nil {
		t.Fatal(err)
	}
	s.cancel()
	s.running.Wait()
	return heldSupply{s, t}
}

func (s heldSupply) take(u *secretv1.Update) heldSupply {
	st := secrets.State{Name: u.Name, Secret: u.Secret}
	if u.Withdrawn != nil {
		st.Err = api.ErrorFromWire(u.Withdrawn)
	}
	s.apply(st, true)
	s.syncFiles(s.t.Context())
	s.react(s.t.Context())
	s.noteGivenVersions()
	return s
}

func (s heldSupply) want(when, want string) {
	s.t.Helper()
	var all []string
	for _, h := range s.held.report.Load().Held {
		all = append(all, fmt.Sprintf("%v %d", h.Place, h.Version))
	}
	if got := strings.Join(all, ", "); got != want {
		s.t.Errorf("%s: exec reports %q, want %q", when, got, want)
	}
}

func TestReportsWhatTheProgramHas(t *testing.T) {
	f := Flags{Env: []string{"a#key=KEY"}, Files: []string{"a=FILE"}, OnChange: "warn"}
	s := startHeld(t, f, numbered("a", 1, `{"key":"old"}`))
	s.want("at the start", "PLACE_ENVIRONMENT 1, PLACE_FILE 1")
	s.take(numbered("a", 2, `{"key":"old","x":"y"}`)).want("after another field", "PLACE_ENVIRONMENT 2, PLACE_FILE 2")
	s.take(numbered("a", 3, `{"key":"new"}`)).want("after a new key", "PLACE_ENVIRONMENT 2, PLACE_FILE 3")
	s.take(withdrawn("a", codes.PermissionDenied)).want("after a denial", "PLACE_ENVIRONMENT 2")
	s.take(numbered("a", 4, `{"key":"old"}`)).want("after a rollback", "PLACE_ENVIRONMENT 4, PLACE_FILE 4")
}

func TestFileIsOldUntilTheProgramIsTold(t *testing.T) {
	for _, c := range []struct {
		onChange string
		spread   time.Duration
		want     string
	}{
		{"signal:HUP", 0, "PLACE_FILE 2"},
		{"signal:HUP", 1_000_000 * time.Hour, "PLACE_FILE 1"},
		{"exit", 0, "PLACE_FILE 1"}, // the program uses the old value until it has ended
	} {
		f := Flags{Files: []string{"a=FILE"}, OnChange: c.onChange, Spread: c.spread}
		startHeld(t, f, numbered("a", 1, "old")).take(numbered("a", 2, "new")).want(fmt.Sprint(c), c.want)
	}
}
