package dblogin

import (
	"strings"
	"testing"
)

func FuzzTriggerFunction(f *testing.F) {
	for where, want := range map[string]string{
		"SQL statement \"SELECT now()\"\nPL/pgSQL function public.note() line 1 at PERFORM": "public.note()",
		"PL/pgSQL function inner() line 2\nPL/pgSQL function note() line 1":                 "note()",
		"SQL statement \"REVOKE ALL ON ROUTINE f()\"\nPL/pgSQL function inline_code_block":  "",

		`PL/pgSQL-Funktion "Prüf ""A""".note() Zeile 1`: `"Prüf ""A""".note()`,
		"fonction PL/pgSQL public.note(), ligne 1":      "public.note()",
		"PL/pgSQL関数public.note()の1行目":                   "public.note()",
		`PL/pgSQL 함수 "public.note()" 의 1`:               "public.note()",
	} {
		if got := triggerFunction(where); got != want {
			f.Errorf("triggerFunction(%q) = %q, want %q", where, got, want)
		}
		f.Add(where)
	}
	f.Fuzz(func(t *testing.T, where string) {
		if got := triggerFunction(where); !strings.Contains(where, got) || strings.Contains(got, "\n") {
			t.Errorf("triggerFunction(%q) = %q, want a part of one line", where, got)
		}
	})
}
