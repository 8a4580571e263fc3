package causal_test

import (
	"fmt"

	"github.com/coordd/coordd/vclock/causal"
)

// broker is a topic that loses the third frame of every seven.
type broker struct {
	subscribers []*subscriber
	frames      int
}

type subscriber struct {
	*causal.Endpoint
	name string
}

func (b *broker) subscribe(name string) *subscriber {
	e, err := causal.New(causal.Config{}) // each start of a process is a new actor
	if err != nil {
		panic(err)
	}
	s := &subscriber{e, name}
	b.subscribers = append(b.subscribers, s)
	return s
}

func (b *broker) broadcast(frame []byte) {
	for _, s := range b.subscribers {
		if b.frames++; b.frames%7 == 3 {
			continue
		}
		deliveries, responses, err := s.Receive(frame)
		if err != nil {
			fmt.Println("rejected:", err)
		}
		for _, d := range deliveries {
			if len(d.Missed) > 0 {
				fmt.Printf("%s has missed %v\n", s.name, d.Missed)
				continue
			}
			fmt.Printf("%s gets %q\n", s.name, d.Message.Payload)
		}
		for _, a := range responses {
			b.broadcast(a.Frame) // a broker with a queue for each process would send it to a.To
		}
	}
}

func (b *broker) publish(s *subscriber, text string) causal.Message {
	m, frame, err := s.Publish([]byte(text))
	if err != nil {
		panic(err)
	}
	b.broadcast(frame)
	return m
}

// The broker drops Anna's question on its way to Carla. Ben's reply is held back until Carla has
// fetched the question.
func Example() {
	topic := &broker{}
	anna, ben, carla := topic.subscribe("Anna"), topic.subscribe("Ben"), topic.subscribe("Carla")

	question := topic.publish(anna, "Is batch 7 closed?")
	reply := topic.publish(ben, "Yes.")
	fmt.Println("the reply depends on the question:", reply.Clock.Has(question.Dot))

	for range 4 { // as a ticker would
		for _, s := range []*subscriber{anna, ben, carla} {
			topic.broadcast(s.Round())
		}
	}
	fmt.Println("the reply is confirmed:", ben.Confirmed(reply.Dot))
	// Output:
	// Ben gets "Is batch 7 closed?"
	// Anna gets "Yes."
	// the reply depends on the question: true
	// Carla gets "Is batch 7 closed?"
	// Carla gets "Yes."
	// the reply is confirmed: true
}
