package proxy

import (
	"bytes"
	"errors"
	"testing"
	"testing/synctest"

	"golang.org/x/net/http2"
)

func TestHTTP2ProgramThatWaitsForHeaders(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "/a"))
	c, _ := w.dialFrames()
	client, program := newFrameEnd(t, c), newFrameEnd(t, w.accepted())
	wantText(t, program.conn, http2.ClientPreface)
	program.want("SETTINGS 0")

	client.headers(1, true, postTo("/denied")...)
	client.want("SETTINGS 0", "HEADERS 1 end :status=403")
	client.WriteSettingsAck() // of the proxy's own, which the program must not get

	client.headers(3, false, postTo("/a")...)
	client.WriteData(3, true, []byte("body"))
	program.want("HEADERS 3")
	program.WriteSettings()
	program.want("DATA 3 end 4 body")
	program.headers(3, true, ":status", "200")
	client.want("SETTINGS 0", "HEADERS 3 end :status=200")
	client.WriteSettingsAck()
	program.want("SETTINGS 0 end")
}

func TestSilentProgramGetsNoRequestLine(t *testing.T) {
	for block, passes := range map[string]bool{
		"\x82\x0auser-agent": true, "\x82\nGET /admin\n\n": false, "\x82\nx y HTTP/1.0\n\n": false,
	} {
		synctest.Test(t, func(t *testing.T) {
			var program bytes.Buffer
			g := &prefaceGate{to: &program, limit: 100, decided: make(chan struct{})}
			g.Write([]byte(block))
			result := make(chan error)
			go func() { result <- g.prompt(new(output)) }()
			synctest.Wait()
			g.decide(errProtocol)
			if err := <-result; !errors.Is(err, errNoPreface) || (program.Len() > 0) != passes {
				t.Errorf("%q: the program got %q, and the relay %v; want it passed: %v", block, &program, err, passes)
			}
		})
	}
}
