// Package topics defines the types for leaderless, causally ordered messaging between workers. Send
// and receive messages with [github.com/coordd/coordd/client.Client.Publish] and
// [github.com/coordd/coordd/client.Client.Subscribe]. Use this package to validate a name with
// [ValidateTopic], or to set a node's [Limits]. For causal broadcast over a transport of your own, use
// [github.com/coordd/coordd/vclock/causal].
//
// A [Message] is identified by a [vclock.Dot] and depends on the messages in its After field.
// Subscribers receive those first. Concurrent messages may arrive in a different order at each member.
// Members retain messages in memory and in their data directory, if any, limited by age, count and size.
//
// A position is the [vclock.Context] of the messages that a subscriber has received. The application
// saves it and can resume from it at any member. The cluster does not track subscribers.
//
// [Backend] and its requests are the interface between a client and a node. Applications do not call it.
package topics
