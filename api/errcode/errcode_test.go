package errcode

import (
	"errors"
	"fmt"
	"testing"
)

func TestCodeDecides(t *testing.T) {
	for code, want := range map[string]error{ // The codes are repeated here, because other releases know them.
		"agent_stopping":      ErrAgentStopping,
		"join_lapsed":         ErrJoinLapsed,
		"cluster_wide_call":   ErrClusterWideCall,
		"untrusted_authority": ErrUntrustedAuthority,
		"kube_unreachable":    ErrKubeUnreachable,
		"kube_overloaded":     ErrKubeOverloaded,
		"side_effect":         ErrSideEffect,
		"no_secret":           ErrNoSecret,
		"decided":             ErrDecided,
	} {
		if got := Of(fmt.Errorf("calling: %w", want)); got != code {
			t.Errorf("Of(%v) = %q, want %q", want, got, code)
		}

		ownText := "before: " + want.Error() + ": after"
		for _, sent := range []struct {
			code, message string
			want          bool
		}{
			{code, "other words", true},
			{"", ownText, code == "join_lapsed"},
			{"", "other words", false},
			{"of_a_later_release", ownText, false},
		} {
			got := Received(sent.code, sent.message)
			if errors.Is(got, want) != sent.want || got.Error() != sent.message {
				t.Errorf("Received(%q, %q) = %q with the code %q, want the same text, and %s: %t",
					sent.code, sent.message, got, Of(got), code, sent.want)
			}
		}
	}
	if err := Received("", ""); err != nil {
		t.Errorf("without a code and a message: got %v, want nil", err)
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
