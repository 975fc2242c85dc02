package cli

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestStatusLine(t *testing.T) {
	for terminal, want := range map[bool]string{
		true:  "\ra\x1b[K\rb\x1b[K\rc\x1b[K\r\x1b[K",
		false: "b\n",
	} {
		synctest.Test(t, func(t *testing.T) {
			var out strings.Builder
			s := NewStatusLine(&out)
			s.terminal = terminal
			s.Clear()
			for _, text := range []string{"a", "b", "c"} {
				time.Sleep(3 * time.Second)
				s.Show(text)
			}
			s.Clear()
			s.Clear()
			if out.String() != want {
				t.Errorf("terminal %t: wrote %q, want %q", terminal, out.String(), want)
			}
		})
	}
}
