name: "demo‮"
