package identity

import (
	"errors"
	"slices"
	"strings"
	"testing"
)

func TestCheckAudiences(t *testing.T) {
	longest := strings.Repeat("a", MaxAudienceBytes)
	most := slices.Repeat([]string{longest}, MaxAudiences)
	if err := CheckAudiences(most...); err != nil {
		t.Errorf("audiences at both limits were rejected: %v", err)
	}

	for name, audiences := range map[string][]string{
		"none": nil, "an empty one": {"db", ""}, "too long": {"db", longest + "a"}, "too many": append(most, "db"),
	} {
		if err := CheckAudiences(audiences...); !errors.Is(err, ErrInvalid) {
			t.Errorf("%s: the error is %v, want ErrInvalid", name, err)
		}
	}
}
