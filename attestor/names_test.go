package attestor

import (
	"errors"
	"os/user"
	"testing"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
)

// TestNames: a name is dropped when the database denies it, but not when the database fails.
func TestNames(t *testing.T) {
	cache, err := lru.New[nameKey, name](8)
	if err != nil {
		t.Fatal(err)
	}
	now := time.Now()
	n := names{now: func() time.Time { return now }, cache: cache}
	for _, step := range []struct {
		what, says string
		err        error
		want       string
	}{
		{"no answer at first", "", errors.New("too many open files"), ""},
		{"the name", "web", nil, "web"},
		{"no answer", "", errors.New("connection refused"), "web"},
		{"another name", "shop", nil, "shop"},
		{"no such user", "", user.UnknownUserIdError(7), ""},
		{"no answer after that", "", errors.New("connection refused"), ""},
	} {
		now = now.Add(2 * nameTTL)
		if got := n.get(nameKey{false, 7},
			func(string) (string, error) { return step.says, step.err }); got != step.want {
			t.Errorf("%s: %q, want %q", step.what, got, step.want)
		}
	}
}
