package cli

import (
	"strings"
	"testing"
)

func TestTableGivesCommandsTheirOwnLine(t *testing.T) {
	rows := [][]string{{"next", "Run: `tool check`"}, {"", "more"}}
	for want, table := range map[string]Table{
		"next  Run: `tool check`\n      more\n":           {Rows: rows},
		"next  Run:\n        tool check\n      more\n":    {Rows: rows, Messages: true},
		"Next:  Run:\n         tool check\n       more\n": {Rows: rows, Labels: true, Advice: []string{"next"}},
		"Next:  Run: `tool check`\n       more\n":         {Rows: rows, Labels: true, Advice: []string{"other"}},
		"To do:  wait\n": {Rows: [][]string{{"To do:", "wait"}}, Labels: true},
		"ID    STATE\nnext  Run:\n        tool check\n      more\n": {
			Header: []string{"ID", "STATE"}, Rows: rows, Advice: []string{"STATE"},
		},
		"ID    NOTE\nnext  Run: `tool check`\n      more\n": {
			Header: []string{"ID", "NOTE"}, Rows: rows, Advice: []string{"next"},
		},
	} {
		var got strings.Builder
		if err := new(Output).Print(&got, nil, func() Table { return table }); err != nil || got.String() != want {
			t.Errorf("printed %q (%v), want %q", got.String(), err, want)
		}
	}
}
