package errcode

import (
	"errors"
	"fmt"
	"testing"

	"countersign.io/countersign/internal/testing/oldtext"
)

func TestCodeDecidesAndOldTextStandsIn(t *testing.T) {
	for _, c := range []struct {
		err  error
		code string // repeated here, because other releases know it
		old  oldtext.Text
	}{
		{ErrAgentStopping, "agent_stopping", oldtext.AgentStopping},
		{ErrJoinLapsed, "join_lapsed", oldtext.JoinLapsed},
		{ErrClusterWideCall, "cluster_wide_call", oldtext.ClusterWideCall},
		{ErrUntrustedAuthority, "untrusted_authority", oldtext.UntrustedAuthority},
		{ErrKubeUnreachable, "kube_unreachable", oldtext.Text{Words: "Check that the API server is up, and the"}},
		{ErrKubeOverloaded, "kube_overloaded", oldtext.Text{Words: "the server has received too many requests"}},
	} {
		if got := Of(fmt.Errorf("calling: %w", c.err)); got != c.code {
			t.Errorf("Of(%v) = %q, want %q", c.err, got, c.code)
		}
		oldMessage := "before: " + c.old.Words + ": after"
		for _, sent := range []struct {
			code, message string
			want          bool
		}{
			{c.code, "other words", true},
			{"", oldMessage, true},
			{"", "other words", false},
			{"of_a_later_release", oldMessage, false},
		} {
			got := Received(sent.code, sent.message)
			if errors.Is(got, c.err) != sent.want || got.Error() != sent.message {
				t.Errorf("Received(%q, %q) = %q with the code %q, want the same text, and %s: %t",
					sent.code, sent.message, got, Of(got), c.code, sent.want)
			}
		}
	}
	if err := Received("", ""); err != nil {
		t.Errorf("without a code and a message: got %v, want nil", err)
	}
}

func TestOnlyLacksRole(t *testing.T) {
	for name, c := range map[string]struct {
		sent    *bool
		message string
		want    bool
	}{
		"a member says yes":            {new(true), "other words", true},
		"a member says no":             {new(false), "it needs the role operator", false},
		"an old member names the role": {nil, "CreateEntry needs the role operator, and", true},
		"an old member names another":  {nil, "CreateEntry needs the role security, and", false},
	} {
		if got := OnlyLacksRole(c.sent, "operator", c.message); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}

func TestFlattenKeepsOnlyTheCode(t *testing.T) {
	hidden := errors.New("hidden")
	for err, code := range map[error]string{hidden: "", errors.Join(hidden, ErrAgentStopping): "agent_stopping"} {
		if got := Flatten(err); got.Error() != err.Error() || Of(got) != code || errors.Is(got, hidden) {
			t.Errorf("Flatten(%q) = %q with the code %q, want the same text, the code %q and no other cause",
				err, got, Of(got), code)
		}
	}
}
