package admin

import (
	"errors"
	"strings"
	"testing"
)

func TestJoinExplainsOldMembers(t *testing.T) {
	for said, old := range map[string]bool{ // the first two are the words of 0.3.0
		`kube cluster "e": kubeconfig "joined": want in-cluster, or an absolute path on each member`: true,
		`countersign: invalid input: unknown command "relay": see countersign kube --help`:           true,
		`member ca-1 does not reach its API server`:                                                  false,
	} {
		if err := explainOldMember(errors.New(said)); strings.Contains(err.Error(), "upgrade") != old {
			t.Errorf("%s: %v", said, err)
		}
	}
}
