package lookup

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/mesh"
)

type noter struct {
	*member
	notes chan string
}

func (n noter) NoteCall(k mesh.Key, outcome uint32) {
	n.notes <- fmt.Sprint(k.Dialled.Port(), ":", outcome)
}

func TestCallsReachTheMemberWithoutRepetitions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		imported := func(name string) *meshv1.Answer {
			a := answer(inMesh, name)
			a.GetDestination().ServerName = "80.db.shop." + mesh.ServerName
			return a
		}
		m, agent, proxy := noter{newMember(imported("db")), make(chan string, 100)}, newCache(10), newCache(10)
		connect(t, agent, m)
		connect(t, proxy, agent)
		expect(t, proxy, key(1), "db")
		call := func(want string, k mesh.Key, outcomes ...uint32) {
			t.Helper()
			for _, o := range outcomes {
				proxy.NoteCall(k, o)
			}
			var got []string
			for synctest.Wait(); len(m.notes) > 0; {
				got = append(got, <-m.notes)
			}
			if fmt.Sprint(got) != want {
				t.Errorf("the member got %v, want %s", got, want)
			}
		}
		call("[1:2 1:1]", key(1), 2, 2, 1, 2, maxOutcomes)
		call("[]", key(2), 2)
		time.Sleep(noteEvery)
		call("[1:2]", key(1), 2, 2)
		m.set(imported("changed"))
		call("[1:2]", key(1), 2)
		m.set(answer(inMesh, "local"))
		call("[]", key(1), 3)
		m.set(answer(meshv1.Destination_KIND_REFUSED, "db"))
		call("[1:8]", key(1), 8, 8)
	})
}

func TestAStreamTellsOnlyOfItsOwnKeys(t *testing.T) {
	m := noter{newMember(nil), make(chan string, 2)}
	s := &server{source: m, keys: map[string]*served{key(1).String(): {key: key(1)}}}
	s.noteCalls([]*meshv1.ImportCall{{Key: key(2).String(), Outcome: 2}, {Key: key(1).String(), Outcome: 3}})
	if got := <-m.notes; got != "1:3" || len(m.notes) > 0 {
		t.Errorf("got %s and %d more, want only 1:3", got, len(m.notes))
	}
}
