package proxy

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"time"
)

// Python's ssl module, for one, closes without close_notify.
func TestBusyProgramGetsAllOfAClientThatLeft(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	client := w.dialTLS(w.as(web))
	_, program := w.through(client)
	data := strings.Repeat("a", 512<<10) // more than the program's socket takes
	go func() {
		io.WriteString(client, data)
		client.NetConn().Close()
	}()
	time.Sleep(lastWords + time.Second) // the program is busy
	wantText(t, program, data)
	wantBroken(t, program)
}

func TestProgramThatOnlyWritesLearnsThatTheClientLeft(t *testing.T) {
	t.Parallel()
	w := newWorld(t, func(c *Config) { c.Limits.Drain = time.Hour })
	client := w.dialTLS(w.as(web))
	_, program := w.through(client)
	data := make([]byte, 512<<10)
	client.Write(data)
	client.NetConn().Close()
	for err := error(nil); err == nil; {
		_, err = program.Write(data)
	}
	w.stop()
	receive(t, w.done)
}

func TestRequestOfAClientThatLeft(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web, "POST"))
	for _, body := range []string{"", "event", "", "event"} {
		client, text := w.dialTLS(w.as(web)), request("POST /", fmt.Sprint("Content-Length: ", len(body)))+body
		fmt.Fprint(client, text)
		client.NetConn().Close()
		program := w.accepted()
		wantText(t, program, text)
		wantEOF(t, program)
	}
	// Half a body is still no request.
	client, text := w.dialTLS(w.as(web)), request("POST /", "Content-Length: 5")+"ev"
	fmt.Fprint(client, text)
	program := w.accepted()
	wantText(t, program, text)
	client.NetConn().Close()
	wantBroken(t, program)
}
