package proxy

import (
	"bufio"
	"bytes"
	"cmp"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"testing"

	"golang.org/x/net/http2"

	"countersign.io/countersign/mesh/intention"
)

// generator makes valid exchanges to which none of the differences in docs/reference/proxy-and-exec.md applies.
type generator struct{ *rand.Rand }

func seeded(seed uint64) generator { return generator{rand.New(rand.NewPCG(seed, 0))} }

func (g generator) pick(all ...string) string { return all[g.IntN(len(all))] }

// data has up to 2^bits bytes, which look like framing.
func (g generator) data(bits int) string {
	n, unit := 1+g.IntN(1<<g.IntN(bits+1)), g.pick("0\r\n\r\n", request("GET /admin/a"), "\x00\xff\n", "abcdefg")
	return strings.Repeat(unit, n/len(unit)+1)[:n]
}

func (g generator) path() string {
	return g.pick("/", "/a?", "/a%20%2312.pdf?b=%zz&&c", "/v1...v2", "/é|{a}", "/why%3F/")
}

func (g generator) header() (text string) {
	for range g.IntN(8) {
		text += g.pick("SOAPAction: a", "apiKey:b ", "x_y.z: \té", "Pragma: no-cache", "Empty:", "cookie: a=b",
			"Keep-Alive: timeout=2", "connection: Keep-Alive, TE", "TE: gzip", "Proxy-Authorization: a",
			"X-Forwarded-For: a", "Long: "+strings.Repeat("a", g.IntN(6000))) + "\r\n"
	}
	return text
}

// send writes the text in pieces, and expects it unchanged at the other end, as on a direct connection.
func (g generator) send(t *testing.T, from, to net.Conn, text string) {
	t.Helper()
	var pieces []string
	for rest := text; rest != ""; {
		n := 1 + g.IntN(len(rest))
		pieces, rest = append(pieces, rest[:n]), rest[n:]
	}
	written := make(chan struct{})
	go func() {
		defer close(written)
		for _, piece := range pieces {
			io.WriteString(from, piece)
		}
	}()
	wantText(t, to, text)
	<-written
}

func (g generator) http1Exchange(t *testing.T, client, program net.Conn) {
	method, upload := g.pick("GET", "HEAD", "DELETE", "PROPFIND", "POST", "PUT"), []string{}
	head := method + " " + g.path() + " HTTP/1.1\r\n" + g.header() + g.pick("Host", "hOST") + ": db\r\n"
	switch method {
	case "POST":
		upload = []string{g.data(18), g.data(8)}
		head += fmt.Sprintf("content-length: %d\r\n", len(upload[0])+len(upload[1]))
	case "PUT":
		head += "Transfer-encoding: chunked\r\n"
		for range g.IntN(4) {
			chunk := g.data(15)
			upload = append(upload, fmt.Sprintf("%x\r\n%s\r\n", len(chunk), chunk))
		}
		upload = append(upload, "0\r\n\r\n")
	}
	g.send(t, client, program, head+g.header()+"\r\n")

	var download []string
	for range g.IntN(3) {
		download = append(download, "HTTP/1.1 "+g.pick("100 Continue", "102", "103 Hints")+"\r\n"+g.header()+"\r\n")
	}
	status, body := g.pick("200 OK", "202 Fine by me", "304 Not Modified", "500", "999 ?"), g.data(18)
	framing := fmt.Sprint("CONTENT-LENGTH:  ", len(body))
	if g.IntN(2) == 0 {
		framing = "transfer-encoding: chunked"
		body = strings.Repeat(fmt.Sprintf("%04X%s\r\n%s\r\n", len(body), g.pick("", ";a=b"), body), g.IntN(3)) +
			"0\r\n" + g.header() + "\r\n"
	}
	download = append(download, "HTTP/1.1 "+status+"\r\n"+g.header()+framing+"\r\n\r\n")
	if cut := g.IntN(len(body)); method != "HEAD" && status[0] != '3' {
		download = append(download, body[:cut], body[cut:])
	}
	for len(upload)+len(download) > 0 {
		if g.IntN(len(upload)+len(download)) < len(upload) {
			g.send(t, client, program, upload[0])
			upload = upload[1:]
		} else {
			g.send(t, program, client, download[0])
			download = download[1:]
		}
	}
}

func TestGeneratedHTTP1PassesUnchanged(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web), deny(web, "/admin/*"))
	out := w.caller(db)
	for seed := range uint64(20) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			g, client := seeded(seed), out.dial()
			fmt.Fprint(client, request("GET /"))
			program := w.accepted()
			wantText(t, program, request("GET /"))
			pass(t, program, client, okAnswer)
			for range 20 {
				g.http1Exchange(t, client, program)
			}
			g.send(t, client, program, "GET / HTTP/1.0\r\n\r\n")
			g.send(t, program, client, "HTTP/1.0 200 OK\r\n\r\n"+g.data(18))
			program.Close()
			wantEOF(t, client)
		})
	}
}

// http2Transcript interleaves the frames of several streams, and returns what both ends have received.
func (g generator) http2Transcript(client, program *frameEnd) (received []string) {
	var open []uint32
	for step := range uint32(200) {
		from, to := client, program
		if g.IntN(2) == 0 {
			from, to = program, client
		}
		fields := []string{g.pick("cookie", "x_a", "te"), strings.Repeat(g.pick("a", "é"), g.IntN(1<<g.IntN(15)))}
		g.Shuffle(len(open), func(i, j int) { open[i], open[j] = open[j], open[i] })
		switch kind := g.IntN(11); {
		case len(open) == 0, kind > 8:
			open, to = append(open, 2*step+1), program
			client.headers(2*step+1, false, postTo(g.path(), fields...)...)
		case kind == 0:
			to = client
			program.headers(open[0], false, append([]string{":status", g.pick("100", "200")}, fields...)...)
		case kind == 1:
			data, padding := g.data(13), [][]byte{nil, {}, {0, 0}}[g.IntN(3)]
			from.WriteDataPadded(open[0], false, []byte(data), padding)
			if padding == nil {
				to.wantData(open[0], data)
				continue
			}
		case kind == 2:
			from.WriteWindowUpdate(open[0]*g.Uint32N(2), 1+g.Uint32N(1000))
		case kind == 3:
			from.WritePing(g.IntN(2) == 0, [8]byte{byte(step)})
		case kind == 4:
			from.WriteSettings(http2.Setting{ID: []http2.SettingID{3, 4, 6}[g.IntN(3)], Val: g.Uint32N(1 << 30)})
		case kind == 5:
			from.WritePriority(open[0], http2.PriorityParam{Weight: uint8(step)})
		case kind == 6:
			from.WriteGoAway(1000-step, http2.ErrCode(g.IntN(14)), []byte("too_many_pings"))
		case kind == 7:
			from.WriteRSTStream(open[0], http2.ErrCode(g.IntN(14)))
			open = open[1:]
		case kind == 8:
			program.headers(open[0], true, fields...)
			received = append(received, client.next())
			client.WriteData(open[0], true, nil)
			open, to = open[1:], program
		}
		received = append(received, to.next())
	}
	return received
}

func TestGeneratedHTTP2PassesUnchanged(t *testing.T) {
	w := newWorld(t)
	w.setRules(allow(web), deny(web, "/admin/*"))
	for seed := range uint64(20) {
		direct := keep(t, must(net.Dial("tcp", w.program.Addr().String())))
		want := seeded(seed).http2Transcript(newFrameEnd(t, direct), newFrameEnd(t, w.accepted()))
		client, program := w.frameEnds()
		for i, got := range seeded(seed).http2Transcript(client, program) {
			if got != want[i] {
				t.Fatalf("seed %d, frame %d: got %.200q, directly %.200q", seed, i, got, want[i])
			}
		}
		program.conn.Close()
		wantEOF(t, client.conn)
	}
}

// inPieces is a stream that delivers fixed bytes.
type inPieces struct {
	stream
	all    *sockets
	pieces [][]byte
}

func (s *inPieces) next() (*buffer, error) {
	if len(s.pieces) == 0 {
		return nil, io.EOF
	}
	b := s.all.get(0)
	b.data, s.pieces = append(b.data, s.pieces[0]...), s.pieces[1:]
	return b, nil
}

// Whatever the client sends, the program reads from each forwarded message exactly the request that was decided.
func FuzzForwardedRequest(f *testing.F) {
	f.Add([]byte(request("POST http://a/b?c", "Connection: a, upgrade", "Transfer-Encoding: chunked")+
		"1;a\r\nb\r\n0\r\nA: b\r\n\r\n"+request("GET /")), uint8(200))
	f.Add([]byte("PUT //a HTTP/1.0\nContent-Length: 01\nPragma: no-cache\n\na\r\n"+request("OPTIONS *")), uint8(0))
	all := &sockets{}
	f.Fuzz(func(t *testing.T, data []byte, size uint8) {
		var sent bytes.Buffer
		out := &output{to: &sent, buffers: &all.buffers}
		from := &inPieces{all: all, pieces: slices.Collect(slices.Chunk(data, int(size)+1))}
		for in := newInput(&tunnel{}, from, &socket{all: all}, out.flush); in.awaitMessage() == nil; {
			r, text, err := in.readRequest(4096, io.Discard)
			if err != nil {
				return
			}
			decided := intention.Normalize(r, "URI=a")
			out.add(forwardedHead(r, text, decided.RawPath(), false))
			if decided.Refusal() != "" || in.relayRequestBody(out, r, 4096, io.Discard) != nil {
				return
			}
			out.flush()
			message, program := sent.String(), bufio.NewReader(&sent)
			got, err := http.ReadRequest(program)
			if err != nil {
				t.Fatalf("%q: %v", message, err)
			}
			if r.Header["Cache-Control"] == nil && r.Header["Pragma"] != nil {
				delete(got.Header, "Cache-Control")
			}
			delete(r.Header, "Content-Length") // compared as a number
			delete(got.Header, "Content-Length")
			_, err = io.Copy(io.Discard, got.Body)
			path, _, _ := strings.Cut(got.RequestURI, "?")
			if got.URL.Host != "" { // the absolute form
				_, path, _ = strings.Cut(path, "://"+r.Host)
				path = cmp.Or(path, "/")
			}
			if err != nil || program.Buffered()+sent.Len() > 0 ||
				got.Method != r.Method || path != decided.RawPath() || got.Host != r.Host || got.Trailer != nil ||
				got.ContentLength != r.ContentLength || !reflect.DeepEqual(got.Header, r.Header) {
				t.Fatalf("decided %+v, forwarded %q: %v", r, message, err)
			}
		}
	})
}
