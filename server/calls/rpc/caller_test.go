package rpc

import "testing"

func TestNameOfLocalAdmin(t *testing.T) {
	for want, c := range map[string]Caller{
		"uid 0":                         {Kind: Local},
		"uid 0 (logged in as uid 1000)": {Kind: Local, login: "1000"},
	} {
		if got := c.Name(); got != want {
			t.Errorf("name = %q, want %q", got, want)
		}
	}
}
