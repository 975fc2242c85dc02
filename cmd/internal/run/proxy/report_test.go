package proxy

import (
	"io"
	"net"
	"testing"
)

func TestOnlyACallerThatHasSentSomethingLosesData(t *testing.T) {
	l := must(net.Listen("tcp", "127.0.0.1:0"))
	defer l.Close()

	for sent, want := range map[string]bool{"": false, "ab": true} {
		caller := must(net.Dial("tcp", l.Addr().String()))
		must(io.WriteString(caller, sent))
		caller.Close()

		c := must(l.Accept())
		_, _ = c.Read(make([]byte, 1)) // this waits until the data or the close has arrived
		if got := losesData(c, errCallerClosed); got != want {
			t.Errorf("after sending %q, losesData is %t, want %t", sent, got, want)
		}
		c.Close()
	}
}
